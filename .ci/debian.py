"""Debian's packages that slow tests need: they are installed where that is allowed."""

import fcntl
import os
import shutil
import subprocess

import browser
import forks

PACKAGES = {"slurm": "slurm-wlm munge", "browser": "chromium fonts-dejavu-core"}


def _missing(what: str) -> str:
    if what == "browser":
        return browser.missing() or ""
    from rscd_nb.jobs.slurmlab import missing_daemons

    daemons = missing_daemons()
    return f"{', '.join(daemons)} not installed (Debian: apt install slurm-wlm munge)" if daemons else ""


def _as_root() -> list[str] | None:
    """What a command begins with to be root's; None if it cannot be."""
    if os.geteuid() == 0:
        return []
    can = shutil.which("sudo") and subprocess.run(["sudo", "-n", "true"], capture_output=True).returncode == 0
    return ["sudo", "-n"] if can else None


def provide(what: str) -> str:
    """Install what is missing; why tests that need it still cannot run, or nothing."""
    with open(__file__) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another worker may be installing
        if _missing(what) and shutil.which("apt-get") and (prefix := _as_root()) is not None:
            install = f"apt-get update -qq; apt-get install -qq --no-install-recommends {PACKAGES[what]}"
            code, _ = forks.run("apt-get", [*prefix, "env", "DEBIAN_FRONTEND=noninteractive", "sh", "-c", install])
            if code and _missing(what):
                return f"{_missing(what)}; apt-get ended with exit code {code}"
        return _missing(what)
