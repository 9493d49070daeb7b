"""Quarto, which renders the site: found on PATH, or installed from conda-forge into the virtual environment."""

import shlex
import shutil
import subprocess
import sys
from pathlib import Path

PLACE = Path(sys.prefix) / "quarto"
CLIENTS = ("micromamba", "mamba", "conda")  # of conda-forge
ADVICE = "Quarto is needed to build the site: install it from https://quarto.org"
HEADER = "#!/usr/bin/env bash\n# Written by .ci/quarto.py\n"
LAUNCHER = """
if [ -x "$place/bin/quarto" ]; then  # conda-forge's build runs only in its activated environment
    export CONDA_PREFIX="$place"
    for file in "$place"/etc/conda/activate.d/*.sh; do . "$file"; done
    exec "$place/bin/quarto" "$@"
fi
mapfile -t others < <(type -aP quarto)
for other in "${others[@]}"; do
    grep -qx '# Written by .ci/quarto.py' "$other" || exec "$other" "$@"
done
echo 'Quarto is not installed: run `make docs`, which installs it, or get it from https://quarto.org.' >&2
exit 127
"""


def install_launcher(environment: Path) -> Path:
    """Give a virtual environment the command `quarto`, which nbdev calls, unless it has one of its own."""
    launcher = environment / "bin" / "quarto"
    if not launcher.exists() or launcher.read_bytes().startswith(HEADER.encode()):
        launcher.write_text(f"{HEADER}place={shlex.quote(str(environment / PLACE.name))}{LAUNCHER}")
        launcher.chmod(0o755)
    return launcher


def find() -> str | None:
    """The command of a Quarto that runs."""
    for command in filter(None, [shutil.which("quarto", path=Path(sys.prefix, "bin")), shutil.which("quarto")]):
        if not subprocess.run([command, "--version"], capture_output=True).returncode:
            return command
    return None


def find_or_install() -> str:
    """The command of Quarto; exits if there is none and none can be installed."""
    if found := find():
        return found
    if not (PLACE / "bin" / "quarto").exists():
        install()
    return str(install_launcher(Path(sys.prefix)))


def install() -> None:
    """Install Quarto from conda-forge."""
    client = next(filter(shutil.which, CLIENTS), None)
    if client is None:
        sys.exit(f"{ADVICE}, or install micromamba, with which `make docs` installs it")
    print("installing Quarto from conda-forge", flush=True)
    create = [client, "create", "--yes", "--quiet", "--prefix", str(PLACE)]
    channel = ["--override-channels", "--channel", "conda-forge"]
    done = subprocess.run([*create, *channel, "quarto"], capture_output=True, text=True)
    if done.returncode:
        shutil.rmtree(PLACE, ignore_errors=True)
        sys.exit(f"{ADVICE}; {client} could not install it: {(done.stderr or done.stdout).strip()[-500:]}")


if __name__ == "__main__":
    find_or_install()
