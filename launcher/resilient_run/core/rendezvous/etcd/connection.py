"""Creates the client of etcd, or says which packages it lacks."""

from typing import TYPE_CHECKING

from resilient.errors import ConfigError
from resilient_run.core.rendezvous.etcd.options import EtcdOptions

if TYPE_CHECKING:
    from resilient_run.core.rendezvous.etcd.client import EtcdClient


def connect(options: EtcdOptions) -> EtcdClient:
    """Return a client, which connects at its first call.

    This imports gRPC, which starts threads. So do not call it in a process that will be forked.

    Raises:
        ConfigError: grpcio or protobuf is not installed, or a certificate file cannot be read.
    """
    try:
        from resilient_run.core.rendezvous.etcd.client import EtcdClient
    except ImportError as error:
        if (error.name or "").partition(".")[0] not in ("grpc", "google"):
            raise
        raise ConfigError(
            f"etcd needs two more packages ({error}): pip install grpcio protobuf"
        ) from None
    return EtcdClient(
        options.endpoints, tls=options.tls, user=options.user, password=options.password
    )
