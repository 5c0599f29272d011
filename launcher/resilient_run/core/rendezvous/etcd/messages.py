"""The messages of etcd's v3 API, as classes for protobuf.

There is no generated code, for two reasons. Generated modules register their files under the same
names as other packages for etcd, and two of them in one process are an error. They also need a
certain range of protobuf releases. So this module describes the messages as data, and builds the
classes at run time. The numbers and types of the fields are those of etcd's rpc.proto and kv.proto,
which have not changed since etcd 3.2. Protobuf skips the fields that are not listed here.
"""

from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

_FIELD = descriptor_pb2.FieldDescriptorProto
_TYPES = {
    "bytes": _FIELD.TYPE_BYTES,
    "int32": _FIELD.TYPE_INT32,  # also for enums, which have the same encoding
    "int64": _FIELD.TYPE_INT64,
    "uint64": _FIELD.TYPE_UINT64,
    "string": _FIELD.TYPE_STRING,
    "bool": _FIELD.TYPE_BOOL,
}
_PACKAGE = "resilient.etcd"

# Each message has fields "name:number:type". A * before the type marks a repeated field. A | after
# the type marks a field that belongs to the only oneof of the message.
_SCHEMA: dict[str, str] = {
    "KeyValue": "key:1:bytes create_revision:2:int64 mod_revision:3:int64 version:4:int64 "
    "value:5:bytes lease:6:int64",
    "Event": "type:1:int32 kv:2:KeyValue prev_kv:3:KeyValue",
    "ResponseHeader": "cluster_id:1:uint64 member_id:2:uint64 revision:3:int64 raft_term:4:uint64",
    "RangeRequest": "key:1:bytes range_end:2:bytes limit:3:int64 revision:4:int64",
    "RangeResponse": "header:1:ResponseHeader kvs:2:*KeyValue more:3:bool",
    "PutRequest": "key:1:bytes value:2:bytes lease:3:int64",
    "DeleteRangeRequest": "key:1:bytes range_end:2:bytes",
    "RequestOp": "request_range:1:RangeRequest| request_put:2:PutRequest| "
    "request_delete_range:3:DeleteRangeRequest|",
    "ResponseOp": "response_range:1:RangeResponse|",
    "Compare": "target:2:int32 key:3:bytes create_revision:5:int64| mod_revision:6:int64| "
    "value:7:bytes| range_end:64:bytes",
    "TxnRequest": "compare:1:*Compare success:2:*RequestOp failure:3:*RequestOp",
    "TxnResponse": "header:1:ResponseHeader succeeded:2:bool responses:3:*ResponseOp",
    "WatchCreateRequest": "key:1:bytes range_end:2:bytes start_revision:3:int64 "
    "progress_notify:4:bool filters:5:*int32 prev_kv:6:bool watch_id:7:int64 fragment:8:bool",
    "WatchRequest": "create_request:1:WatchCreateRequest|",
    "WatchResponse": "header:1:ResponseHeader watch_id:2:int64 created:3:bool canceled:4:bool "
    "compact_revision:5:int64 cancel_reason:6:string fragment:7:bool events:11:*Event",
    "LeaseGrantRequest": "TTL:1:int64 ID:2:int64",
    "LeaseGrantResponse": "header:1:ResponseHeader ID:2:int64 TTL:3:int64 error:4:string",
    "LeaseRevokeRequest": "ID:1:int64",
    "LeaseRevokeResponse": "header:1:ResponseHeader",
    "LeaseKeepAliveRequest": "ID:1:int64",
    "LeaseKeepAliveResponse": "header:1:ResponseHeader ID:2:int64 TTL:3:int64",
    "AuthenticateRequest": "name:1:string password:2:string",
    "AuthenticateResponse": "header:1:ResponseHeader token:2:string",
}

METHODS = {
    "Range": "/etcdserverpb.KV/Range",
    "Txn": "/etcdserverpb.KV/Txn",
    "LeaseGrant": "/etcdserverpb.Lease/LeaseGrant",
    "LeaseRevoke": "/etcdserverpb.Lease/LeaseRevoke",
    "LeaseKeepAlive": "/etcdserverpb.Lease/LeaseKeepAlive",
    "Authenticate": "/etcdserverpb.Auth/Authenticate",
    "Watch": "/etcdserverpb.Watch/Watch",
}
"""The path of each gRPC method. The key is the name of its messages without Request or Response."""


def build(schema: dict[str, str]) -> dict[str, Any]:
    """Return the class of each message in the schema."""
    file = descriptor_pb2.FileDescriptorProto(
        name="resilient/etcd.proto", package=_PACKAGE, syntax="proto3"
    )
    for name, fields in schema.items():
        message = file.message_type.add(name=name)
        if "|" in fields:
            message.oneof_decl.add(name="one")
        for field in fields.split():
            field_name, number, kind = field.split(":")
            described = message.field.add(
                name=field_name, number=int(number), label=_FIELD.LABEL_OPTIONAL
            )
            if kind.endswith("|"):
                described.oneof_index = 0
            if kind.startswith("*"):
                described.label = _FIELD.LABEL_REPEATED
            kind = kind.strip("*|")
            if kind in _TYPES:
                described.type = _TYPES[kind]
            else:
                described.type = _FIELD.TYPE_MESSAGE
                described.type_name = f".{_PACKAGE}.{kind}"
    pool = descriptor_pool.DescriptorPool()
    pool.AddSerializedFile(file.SerializeToString())
    return {
        name: message_factory.GetMessageClass(pool.FindMessageTypeByName(f"{_PACKAGE}.{name}"))
        for name in schema
    }


CLASSES = build(_SCHEMA)


def message(name: str) -> Any:
    """Return the class of the message with this name."""
    return CLASSES[name]
