from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Empty(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Header(_message.Message):
    __slots__ = ("cluster", "member", "revision")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    cluster: int
    member: int
    revision: int
    def __init__(self, cluster: _Optional[int] = ..., member: _Optional[int] = ..., revision: _Optional[int] = ...) -> None: ...

class Entry(_message.Message):
    __slots__ = ("key", "modified", "value")
    KEY_FIELD_NUMBER: _ClassVar[int]
    MODIFIED_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    modified: int
    value: bytes
    def __init__(self, key: _Optional[bytes] = ..., modified: _Optional[int] = ..., value: _Optional[bytes] = ...) -> None: ...

class Range(_message.Message):
    __slots__ = ("key", "end", "limit", "revision")
    KEY_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    end: bytes
    limit: int
    revision: int
    def __init__(self, key: _Optional[bytes] = ..., end: _Optional[bytes] = ..., limit: _Optional[int] = ..., revision: _Optional[int] = ...) -> None: ...

class Entries(_message.Message):
    __slots__ = ("header", "entries", "more")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    header: Header
    entries: _containers.RepeatedCompositeFieldContainer[Entry]
    more: bool
    def __init__(self, header: _Optional[_Union[Header, _Mapping]] = ..., entries: _Optional[_Iterable[_Union[Entry, _Mapping]]] = ..., more: bool = ...) -> None: ...

class Put(_message.Message):
    __slots__ = ("key", "value", "lease")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    lease: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., lease: _Optional[int] = ...) -> None: ...

class Delete(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    def __init__(self, key: _Optional[bytes] = ...) -> None: ...

class Step(_message.Message):
    __slots__ = ("read", "put", "delete")
    READ_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    read: Range
    put: Put
    delete: Delete
    def __init__(self, read: _Optional[_Union[Range, _Mapping]] = ..., put: _Optional[_Union[Put, _Mapping]] = ..., delete: _Optional[_Union[Delete, _Mapping]] = ...) -> None: ...

class StepResult(_message.Message):
    __slots__ = ("read",)
    READ_FIELD_NUMBER: _ClassVar[int]
    read: Entries
    def __init__(self, read: _Optional[_Union[Entries, _Mapping]] = ...) -> None: ...

class Condition(_message.Message):
    __slots__ = ("relation", "field", "key", "modified", "value")
    class Relation(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        EQUAL: _ClassVar[Condition.Relation]
        LESS: _ClassVar[Condition.Relation]
    EQUAL: Condition.Relation
    LESS: Condition.Relation
    class Field(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        UNUSED: _ClassVar[Condition.Field]
        MODIFIED: _ClassVar[Condition.Field]
        VALUE: _ClassVar[Condition.Field]
    UNUSED: Condition.Field
    MODIFIED: Condition.Field
    VALUE: Condition.Field
    RELATION_FIELD_NUMBER: _ClassVar[int]
    FIELD_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    MODIFIED_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    relation: Condition.Relation
    field: Condition.Field
    key: bytes
    modified: int
    value: bytes
    def __init__(self, relation: _Optional[_Union[Condition.Relation, str]] = ..., field: _Optional[_Union[Condition.Field, str]] = ..., key: _Optional[bytes] = ..., modified: _Optional[int] = ..., value: _Optional[bytes] = ...) -> None: ...

class Transaction(_message.Message):
    __slots__ = ("conditions", "then", "otherwise")
    CONDITIONS_FIELD_NUMBER: _ClassVar[int]
    THEN_FIELD_NUMBER: _ClassVar[int]
    OTHERWISE_FIELD_NUMBER: _ClassVar[int]
    conditions: _containers.RepeatedCompositeFieldContainer[Condition]
    then: _containers.RepeatedCompositeFieldContainer[Step]
    otherwise: _containers.RepeatedCompositeFieldContainer[Step]
    def __init__(self, conditions: _Optional[_Iterable[_Union[Condition, _Mapping]]] = ..., then: _Optional[_Iterable[_Union[Step, _Mapping]]] = ..., otherwise: _Optional[_Iterable[_Union[Step, _Mapping]]] = ...) -> None: ...

class TransactionResult(_message.Message):
    __slots__ = ("header", "succeeded", "results")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    SUCCEEDED_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    header: Header
    succeeded: bool
    results: _containers.RepeatedCompositeFieldContainer[StepResult]
    def __init__(self, header: _Optional[_Union[Header, _Mapping]] = ..., succeeded: bool = ..., results: _Optional[_Iterable[_Union[StepResult, _Mapping]]] = ...) -> None: ...

class Grant(_message.Message):
    __slots__ = ("seconds", "id")
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    seconds: int
    id: int
    def __init__(self, seconds: _Optional[int] = ..., id: _Optional[int] = ...) -> None: ...

class LeaseId(_message.Message):
    __slots__ = ("id",)
    ID_FIELD_NUMBER: _ClassVar[int]
    id: int
    def __init__(self, id: _Optional[int] = ...) -> None: ...

class Renewal(_message.Message):
    __slots__ = ("seconds",)
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    seconds: int
    def __init__(self, seconds: _Optional[int] = ...) -> None: ...

class Status(_message.Message):
    __slots__ = ("header", "version", "database_bytes", "leader", "errors")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    DATABASE_BYTES_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    ERRORS_FIELD_NUMBER: _ClassVar[int]
    header: Header
    version: str
    database_bytes: int
    leader: int
    errors: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, header: _Optional[_Union[Header, _Mapping]] = ..., version: _Optional[str] = ..., database_bytes: _Optional[int] = ..., leader: _Optional[int] = ..., errors: _Optional[_Iterable[str]] = ...) -> None: ...

class Alarms(_message.Message):
    __slots__ = ("alarms",)
    class Alarm(_message.Message):
        __slots__ = ("kind",)
        KIND_FIELD_NUMBER: _ClassVar[int]
        kind: int
        def __init__(self, kind: _Optional[int] = ...) -> None: ...
    ALARMS_FIELD_NUMBER: _ClassVar[int]
    alarms: _containers.RepeatedCompositeFieldContainer[Alarms.Alarm]
    def __init__(self, alarms: _Optional[_Iterable[_Union[Alarms.Alarm, _Mapping]]] = ...) -> None: ...

class Members(_message.Message):
    __slots__ = ("members",)
    class Member(_message.Message):
        __slots__ = ("id", "learner")
        ID_FIELD_NUMBER: _ClassVar[int]
        LEARNER_FIELD_NUMBER: _ClassVar[int]
        id: int
        learner: bool
        def __init__(self, id: _Optional[int] = ..., learner: bool = ...) -> None: ...
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedCompositeFieldContainer[Members.Member]
    def __init__(self, members: _Optional[_Iterable[_Union[Members.Member, _Mapping]]] = ...) -> None: ...
