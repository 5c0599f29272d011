"""A client of etcd with the further calls that tests need to set up and to disturb a server."""

from typing import Any

from resilient_run.core.rendezvous.etcd import messages
from resilient_run.core.rendezvous.etcd.client import EtcdClient, Put
from tests.support.waiting import ENDLESS_S

_SCHEMA = {
    "DeleteRangeResponse": "deleted:2:int64",
    "StatusRequest": "",
    "StatusResponse": "header:1:ResponseHeader leader:4:uint64",
    "ResponseHeader": "member_id:2:uint64",
    "CompactionRequest": "revision:1:int64",
    "CompactionResponse": "",
    "AuthEnableRequest": "",
    "AuthEnableResponse": "",
    "AuthUserAddRequest": "name:1:string password:2:string",
    "AuthUserAddResponse": "",
    "AuthUserGrantRoleRequest": "user:1:string role:2:string",
    "AuthUserGrantRoleResponse": "",
    "AuthRoleAddRequest": "name:1:string",
    "AuthRoleAddResponse": "",
}
messages.CLASSES = {**messages.build(_SCHEMA), **messages.CLASSES}
messages.METHODS.update(
    DeleteRange="/etcdserverpb.KV/DeleteRange",
    Compaction="/etcdserverpb.KV/Compact",
    AuthEnable="/etcdserverpb.Auth/AuthEnable",
    AuthUserAdd="/etcdserverpb.Auth/UserAdd",
    AuthUserGrantRole="/etcdserverpb.Auth/UserGrantRole",
    AuthRoleAdd="/etcdserverpb.Auth/RoleAdd",
    Status="/etcdserverpb.Maintenance/Status",
)


class EtcdAdmin(EtcdClient):
    def put(self, key: bytes, value: bytes, *, lease: int = 0, timeout_s: float = ENDLESS_S) -> int:
        """Write a key, and return the revision."""
        return self.txn([], [Put(key, value, lease)], timeout_s=timeout_s).revision

    def delete(self, key: bytes, *, range_end: bytes = b"", timeout_s: float = ENDLESS_S) -> int:
        """Delete keys, and return how many there were."""
        request = messages.message("DeleteRangeRequest")(key=key, range_end=range_end)
        return int(self._call("DeleteRange", request, timeout_s).deleted)

    def status(self, *, timeout_s: float = ENDLESS_S) -> Any:
        """Return the status of the member that answers: `leader` and `header.member_id`."""
        return self._call("Status", messages.message("StatusRequest")(), timeout_s)

    def call(self, method: str, *, timeout_s: float = ENDLESS_S, **fields: Any) -> None:
        """Call a method that changes the server."""
        request = messages.message(f"{method}Request")(**fields)
        self._call(method, request, timeout_s, is_write=True)
