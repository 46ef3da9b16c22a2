"""Say in words how a process ended.

In: an exit code as `subprocess` gives it, negative for a signal. Out: a phrase that explains it.
"""

import signal

KILLED = "killed: another program sent SIGKILL, or the machine ran out of memory"
MEANINGS = {
    "SIGXCPU": "it used more of the processor than allowed",
    "SIGPROF": "it used more of the processor than allowed, in code that can't be interrupted",
    "SIGALRM": "it ran longer than allowed and did not stop when asked",
    "SIGXFSZ": "it wrote a larger file than allowed",
    "SIGSEGV": "compiled code in it crashed",
    "SIGBUS": "compiled code in it crashed, or a file that it had mapped was cut short",
    "SIGILL": "compiled code in it is built for another processor",
    "SIGABRT": "compiled code in it gave up",
    "SIGSYS": "it made a system call that is not allowed",
    "SIGTERM": "it was told to stop",
    "SIGINT": "it was interrupted",
}


def describe_exit(code: int) -> str:
    if code >= 0:
        return f"exit code {code}"
    if code == -signal.SIGKILL:
        return KILLED
    name = signal.Signals(-code).name if -code in set(signal.Signals) else f"signal {-code}"
    return f"ended by {name}: {MEANINGS[name]}" if name in MEANINGS else f"ended by {name}"
