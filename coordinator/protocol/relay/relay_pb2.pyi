from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ToRelay(_message.Message):
    __slots__ = ("challenge", "begin_by", "calls", "shared", "messages", "closed", "cancelled")
    CHALLENGE_FIELD_NUMBER: _ClassVar[int]
    BEGIN_BY_FIELD_NUMBER: _ClassVar[int]
    CALLS_FIELD_NUMBER: _ClassVar[int]
    SHARED_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    CLOSED_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_FIELD_NUMBER: _ClassVar[int]
    challenge: bytes
    begin_by: float
    calls: _containers.RepeatedCompositeFieldContainer[RelayedCall]
    shared: bytes
    messages: _containers.RepeatedCompositeFieldContainer[RelayedMessage]
    closed: _containers.RepeatedScalarFieldContainer[int]
    cancelled: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, challenge: _Optional[bytes] = ..., begin_by: _Optional[float] = ..., calls: _Optional[_Iterable[_Union[RelayedCall, _Mapping]]] = ..., shared: _Optional[bytes] = ..., messages: _Optional[_Iterable[_Union[RelayedMessage, _Mapping]]] = ..., closed: _Optional[_Iterable[int]] = ..., cancelled: _Optional[_Iterable[int]] = ...) -> None: ...

class RelayedCall(_message.Message):
    __slots__ = ("number", "node", "address", "method", "who", "operation", "timeout_seconds", "request")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    METHOD_FIELD_NUMBER: _ClassVar[int]
    WHO_FIELD_NUMBER: _ClassVar[int]
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    number: int
    node: str
    address: str
    method: str
    who: str
    operation: str
    timeout_seconds: float
    request: bytes
    def __init__(self, number: _Optional[int] = ..., node: _Optional[str] = ..., address: _Optional[str] = ..., method: _Optional[str] = ..., who: _Optional[str] = ..., operation: _Optional[str] = ..., timeout_seconds: _Optional[float] = ..., request: _Optional[bytes] = ...) -> None: ...

class RelayedMessage(_message.Message):
    __slots__ = ("numbers", "message")
    NUMBERS_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    numbers: _containers.RepeatedScalarFieldContainer[int]
    message: bytes
    def __init__(self, numbers: _Optional[_Iterable[int]] = ..., message: _Optional[bytes] = ...) -> None: ...

class FromRelay(_message.Message):
    __slots__ = ("certificate", "signature", "clock", "messages", "ends")
    CERTIFICATE_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    MESSAGES_FIELD_NUMBER: _ClassVar[int]
    ENDS_FIELD_NUMBER: _ClassVar[int]
    certificate: bytes
    signature: bytes
    clock: float
    messages: _containers.RepeatedCompositeFieldContainer[RelayedMessage]
    ends: _containers.RepeatedCompositeFieldContainer[RelayedEnd]
    def __init__(self, certificate: _Optional[bytes] = ..., signature: _Optional[bytes] = ..., clock: _Optional[float] = ..., messages: _Optional[_Iterable[_Union[RelayedMessage, _Mapping]]] = ..., ends: _Optional[_Iterable[_Union[RelayedEnd, _Mapping]]] = ...) -> None: ...

class RelayedEnd(_message.Message):
    __slots__ = ("number", "code", "details", "not_begun", "reply")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    DETAILS_FIELD_NUMBER: _ClassVar[int]
    NOT_BEGUN_FIELD_NUMBER: _ClassVar[int]
    REPLY_FIELD_NUMBER: _ClassVar[int]
    number: int
    code: str
    details: str
    not_begun: bool
    reply: bytes
    def __init__(self, number: _Optional[int] = ..., code: _Optional[str] = ..., details: _Optional[str] = ..., not_begun: bool = ..., reply: _Optional[bytes] = ...) -> None: ...
