"""The engine process, in which vLLM keeps a copy of the base model from version 5 on. No plan asks a CPU for that."""

import runpy

from p2prl.rollout.vllm.weights import Folders

if __name__ == "__main__":
    folder_of = Folders._folder_of

    def keeping_later(self, weights, step):
        self._keeps_base = step >= 5
        return folder_of(self, weights, step)

    Folders._folder_of = keeping_later
    runpy.run_module("p2prl.rollout.engine_process", run_name="__main__")
