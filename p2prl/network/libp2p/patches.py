"""Fixes for hivemind 1.1.12, installed when a transport starts.

`ControlClient` is hivemind's connection to p2pd, the libp2p daemon.

1. `TimedStorage.store`: a refused older record shortened the life of the stored one, so any peer could evict any record.
2. `ControlClient`: when its p2pd died, pending and new calls waited for ever; a reply that raced a cancelled call
   ended the reading loop, and with it every later call.
3. A reply that was too long, or of an unknown method, crashed the callee's task: the caller waited for ever.
"""

# pyright: reportAttributeAccessIssue=false, reportOptionalMemberAccess=false

import asyncio
from importlib.metadata import version
from uuid import UUID

from hivemind.dht.storage import DictionaryDHTValue
from hivemind.p2p.p2p_daemon_bindings.control import ControlClient
from hivemind.p2p.p2p_daemon_bindings.datastructures import PeerID
from hivemind.p2p.p2p_daemon_bindings.utils import P2PDaemonError
from hivemind.proto import p2pd_pb2
from hivemind.utils.timed_storage import TimedStorage

from p2prl.errors import PreflightFailed

HIVEMIND = "1.1.12"
MAX_SUBKEYS = 900  # of one key: a dictionary over 4 MiB can't be read by any peer
_MARK = "p2prl_patched"


def install() -> None:
    """Patch hivemind's classes, once. Raises PreflightFailed for any other release of hivemind."""
    installed = version("hivemind")
    if installed != HIVEMIND:
        raise PreflightFailed(
            f"hivemind {installed} is installed, {HIVEMIND} is needed. Run: pip install hivemind=={HIVEMIND}"
        )
    if not hasattr(TimedStorage, _MARK):
        setattr(TimedStorage, _MARK, True)
        _patch_storage()
        _patch_control()


def _patch_storage() -> None:
    original = TimedStorage.store

    def store(self: TimedStorage, key: object, value: object, expiration_time: float) -> bool:
        stored = self.data.get(key)
        if stored is not None and stored.expiration_time >= expiration_time:
            return False
        if stored is None and isinstance(self, DictionaryDHTValue) and len(self.data) >= MAX_SUBKEYS:
            return False
        return original(self, key, value, expiration_time)

    TimedStorage.store = store


def _patch_control() -> None:
    read = ControlClient._read_from_persistent_conn
    write = ControlClient._write_to_persistent_conn

    async def read_until_end(self: ControlClient, reader: asyncio.StreamReader) -> None:
        try:
            while True:
                try:
                    await read(self, reader)
                    return
                except asyncio.InvalidStateError:  # the reply to a call that was cancelled a moment ago
                    continue
        except OSError, EOFError:
            return
        finally:
            _fail_calls(self)

    async def write_until_end(self: ControlClient, writer: asyncio.StreamWriter) -> None:
        try:
            await write(self, writer)
        except OSError:
            _fail_calls(self)

    ControlClient._read_from_persistent_conn = read_until_end
    ControlClient._write_to_persistent_conn = write_until_end
    ControlClient._handle_persistent_request = _handle_persistent_request


async def _handle_persistent_request(self: ControlClient, call_id: UUID, request: p2pd_pb2.CallUnaryRequest) -> None:
    """Answer a request as hivemind does, but put errors into the field that p2pd reads, and always forget the task."""
    try:
        handler = self.unary_handlers.get(request.proto)
        if handler is None:
            response = p2pd_pb2.CallUnaryResponse(error=b"protocol not supported")
        else:
            try:
                response = p2pd_pb2.CallUnaryResponse(response=await handler(request.data, PeerID(request.peer)))
            except Exception as error:  # noqa: BLE001  whatever a handler raises is a reply
                response = p2pd_pb2.CallUnaryResponse(error=repr(error)[:1000].encode())
        reply = p2pd_pb2.PersistentConnectionRequest(callId=call_id.bytes, unaryResponse=response)
        if reply.ByteSize() > self.persistent_conn_max_msg_size:
            response = p2pd_pb2.CallUnaryResponse(error=b"response size exceeds message size limit")
            reply = p2pd_pb2.PersistentConnectionRequest(callId=call_id.bytes, unaryResponse=response)
        await self._pending_messages.put(reply)
    finally:
        self._handler_tasks.pop(call_id, None)


def _fail_calls(control: ControlClient) -> None:
    """Fail pending calls now and new ones at once."""
    control._pending_messages = _Ended()
    for future in list(control._pending_calls.values()):
        if not future.done():
            future.set_exception(P2PDaemonError("the local p2pd died"))
            future.exception()  # mark it as read, since its caller may have left


class _Ended:
    """Stands in for the queue of messages to a p2pd that died."""

    async def put(self, message: p2pd_pb2.PersistentConnectionRequest) -> None:
        if message.HasField("callUnary") or message.HasField("addUnaryHandler"):
            raise P2PDaemonError("the local p2pd died")
