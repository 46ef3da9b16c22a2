"""The Transport over hivemind's DHT and p2pd, its libp2p daemon. Only this folder imports hivemind, and without torch.

hivemind has no types: its attributes begin as None and its protobuf modules are made at import. Files here that use
them switch off the two checks of pyright that this breaks.
"""

from p2prl.network.libp2p.import_without_torch import import_hivemind

import_hivemind()
