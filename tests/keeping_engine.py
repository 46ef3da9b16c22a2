"""The engine process, in which vLLM keeps a copy of the base model from version 5 on. No plan asks a CPU for that."""

import runpy

from p2prl.rollout.vllm.weights import Folders

if __name__ == "__main__":
    folder_of = Folders.__call__

    def keeping_later(self, weights, version):
        self._keeps_base = version.step >= 5
        return folder_of(self, weights, version)

    Folders.__call__ = keeping_later
    runpy.run_module("p2prl.rollout.engine_process", run_name="__main__")
