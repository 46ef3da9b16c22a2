"""Topics over the gossipsub of p2pd (the libp2p daemon), for which hivemind has no Python API.

A handler gets each message of other peers once, with its publisher: p2pd signs every message and checks every signature. No
message and no exception of a handler ends a subscription.
"""

# pyright: reportAttributeAccessIssue=false, reportOptionalMemberAccess=false

import asyncio
import contextlib
import logging
from collections.abc import Callable

from hivemind.p2p import PeerID
from hivemind.p2p.p2p_daemon_bindings.utils import read_pbmsg_safe
from hivemind.proto import p2pd_pb2

from p2prl.errors import PeerError, Unreachable
from p2prl.network.libp2p.session import NETWORK_ERRORS, Session
from p2prl.network.transport import MAX_TOPIC_BYTES, TopicHandler
from p2prl.network.wire import check_size

TIMEOUT_S = 5.0
RETRY_S = 0.2
# Topics that all nodes subscribe to get a short prefix: p2pd transfers a topic's name 45 times for each message.
SHORT = frozenset({"news", "signed_chain"})
_log = logging.getLogger(__name__)


class Topics:
    def __init__(self, prefix: str, session: Callable[[], Session], on_fault: Callable[[str, PeerError], None]) -> None:
        self._prefix = prefix  # the swarm's id
        self._session = session
        self._on_fault = on_fault
        self._handlers: dict[str, TopicHandler] = {}
        self._readers: dict[str, asyncio.Task] = {}

    def subscribe(self, topic: str, handler: TopicHandler) -> None:
        self._handlers[topic] = handler
        with contextlib.suppress(Unreachable):  # `attach` follows when the network is up
            self._start_reader(self._session(), topic)

    async def attach(self, session: Session) -> None:
        """Subscribe on a new p2pd; returns when all subscriptions are active."""
        await self.detach()
        while missing := self._handlers.keys() - self._readers.keys():
            await asyncio.wait_for(self._start_reader(session, missing.pop()).wait(), TIMEOUT_S)

    async def detach(self) -> None:
        readers = list(self._readers.values())
        self._readers = {}
        for reader in readers:
            reader.cancel()
        if readers:
            await asyncio.wait(readers, timeout=1.0)

    async def publish(self, topic: str, data: bytes) -> None:
        check_size("a message", len(data), MAX_TOPIC_BYTES)
        request = p2pd_pb2.PSRequest(type=p2pd_pb2.PSRequest.PUBLISH, topic=self._name(topic), data=data)
        try:
            _, writer = await asyncio.wait_for(_request(self._session(), request), TIMEOUT_S)
        except NETWORK_ERRORS as error:
            raise Unreachable(f"can't publish on {topic}: {str(error)[:200]}") from None
        writer.close()

    def _name(self, topic: str) -> str:
        return f"{self._prefix[:12] if topic in SHORT else self._prefix}/{topic}"

    def _start_reader(self, session: Session, topic: str) -> asyncio.Event:
        """Read a topic that has no reader yet. The event is set when the subscription is active."""
        subscribed = asyncio.Event()
        if topic not in self._readers:
            self._readers[topic] = asyncio.create_task(self._read(session, topic, subscribed))
        return subscribed

    async def _read(self, session: Session, topic: str, subscribed: asyncio.Event) -> None:
        """Read until cancelled. `attach` starts new readers after a restart of p2pd."""
        request = p2pd_pb2.PSRequest(type=p2pd_pb2.PSRequest.SUBSCRIBE, topic=self._name(topic))
        while True:
            try:
                reader, writer = await asyncio.wait_for(_request(session, request), TIMEOUT_S)
                with contextlib.closing(writer):
                    subscribed.set()
                    while True:
                        message = p2pd_pb2.PSMessage()
                        await read_pbmsg_safe(reader, message)
                        self._deliver(topic, message, str(session.p2p.peer_id))
            except NETWORK_ERRORS as error:
                _log.debug("the subscription to %s was cut: %r", topic, error)
            await asyncio.sleep(RETRY_S)

    def _deliver(self, topic: str, message: p2pd_pb2.PSMessage, own: str) -> None:
        publisher = str(PeerID(getattr(message, "from")))
        if publisher == own:
            return
        try:
            check_size("a message", len(message.data), MAX_TOPIC_BYTES, publisher)
            self._handlers[topic](publisher, message.data)
        except PeerError as error:
            self._on_fault(publisher, error)
        except Exception:  # noqa: BLE001  a bug of ours must not end the subscription
            _log.exception("the handler of topic %s failed", topic)


async def _request(session: Session, request: p2pd_pb2.PSRequest) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    return await session.request(p2pd_pb2.Request.PUBSUB, pubsub=request)
