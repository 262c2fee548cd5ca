"""Runs the Windows binary under Wine, and the lines for Windows in PowerShell for Linux."""

import contextlib
import json
import os
import shutil
import signal
import tomllib
from pathlib import Path

from platform_lab import TIMEOUT, URLS, Lab, block_of_guide, wait_until, write_program

# Rust's standard library needs this function, which Wine 8 lacks.
RANDOM_LIBRARY = """
unsigned char SystemFunction036(void *, unsigned long);
__declspec(dllexport) int ProcessPrng(void *bytes, unsigned long long count) { return SystemFunction036(bytes, count); }
int _DllMainCRTStartup(void) { return 1; }
"""

SERVICES = ".wine/drive_c/Program Files/Pontoon"


def prepare(lab: Lab, binary: Path) -> None:
    served = shutil.copy(binary, lab.downloads / "pontoon-windows-x86_64.exe")
    lab.tested = str(lab.programs / "tested")
    write_program(Path(lab.tested), f'exec wine {served} "$@"')
    write_program(lab.programs / "downloaded", 'exec wine ./pontoon.exe "$@"')
    write_program(lab.programs / "curl.exe", 'exec curl "$@"')
    lab.environment |= {"WINEDEBUG": "-all", "WINEDLLOVERRIDES": "mscoree,mshtml=", "POWERSHELL_TELEMETRY_OPTOUT": "1"}
    lab.environment["DOTNET_ROOT"] = os.environ.get("DOTNET_ROOT", "")
    # Wine takes about 10 ms for each socket of the namespace when a sidecar lists them, so closed ones must not linger.
    Path("/proc/sys/net/ipv4/tcp_max_tw_buckets").write_text("0")
    (lab.directory / ".wine").mkdir()
    lab.run("wineserver", "--persistent")
    lab.run("wine", "wineboot")
    library = lab.directory / ".wine/drive_c/windows/system32/bcryptprimitives.dll"
    if not library.exists():
        (lab.directory / "random.c").write_text(RANDOM_LIBRARY)
        flags = ["-dynamic", "-target", "x86_64-windows-gnu", "-OReleaseSmall", "-fno-compiler-rt", "-ladvapi32"]
        lab.run("python-zig", "build-lib", *flags, "random.c", f"-femit-bin={library}")


def powershell(lines: str) -> list[str]:
    return ["pwsh", "-NoProfile", "-Command", f"Set-Alias '.\\pontoon.exe' downloaded\n{lines}"]


def service_processes(word: str) -> dict[int, str]:
    """The command lines of the installed binaries that have this argument."""
    found = {}
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            words = path.read_text().split("\0")
            if "Program Files" in words[0] and word in words:
                found[int(path.parent.name)] = " ".join(words)
    return found


def unsupported_commands_say_what_to_do(lab: Lab) -> None:
    for command, advice in [
        ("node --config node.toml", "WSL"),
        ("node recover-catalog --config node.toml", "WSL"),
        ("init --host gw.example.com --start", "WSL"),
        ("dev", "WSL"),
        ("sidecar --worker 127.0.0.1:1 -- ollama serve", "start the server yourself"),
        ("sidecar --install --worker 127.0.0.1:1 --canary true", "--canary and --save are not supported"),
        ("sidecar --install --worker 127.0.0.1:1 --user ada", "its own account"),
        ("sidecar --worker unix:/socket", "HOST:PORT"),
        ("sidecar --install", "no service is installed"),
        ("sidecar --uninstall --worker 127.0.0.1:1", "there is no service"),
    ]:
        code, output = lab.attempt(lab.tested, *command.split())
        assert code == 64 and advice in output, (command, code, output)


def admin_commands_read_the_files_of_notepad_and_powershell(lab: Lab) -> None:
    (context,) = tomllib.loads((lab.directory / ".config/pontoon/contexts.toml").read_text())["contexts"].values()
    files = {lab.directory / key: Path(context[key]).read_text() for key in ("ca_file", "token_file")}
    for path, text in files.items():
        path.write_text(text)
    lab.run(lab.tested, "context", "set", "prod", f"--endpoint={context['endpoint']}", "--ca-file=ca_file", "--token-file=token_file")
    lab.run(lab.tested, "context", "use", "prod")
    (contexts,) = lab.directory.glob(".wine/drive_c/users/*/.config/pontoon/contexts.toml")
    files[contexts] = contexts.read_text()
    for encoding in ("utf-8", "utf-8-sig", "utf-16"):
        for path, text in files.items():
            path.write_text(text, encoding=encoding, newline="\r\n")
        assert "node-3" in lab.run(lab.tested, "node", "list")
    lab.run(lab.tested, "backup", "cluster.backup", "--dir=cluster")
    assert "pontoon_backup" in (lab.directory / "cluster.backup").read_text()


def k_ops_3h_service_installs_restarts_upgrades_drains_and_uninstalls(lab: Lab) -> None:
    function = lab.publish("service")
    name = "Ada's $PC"
    (lab.directory / "server.key").write_text("secret\r\n", encoding="utf-16")
    lines = lab.admin("worker", "token", "service", "--powershell", f"--name={name}")
    lines = lines.replace("127.0.0.1:8000", f"{function.address} --drain-timeout 12s --server-key-file server.key")
    code, output = lab.attempt(*powershell(lines))
    assert code != 0 and "nothing was changed" in output and not (lab.directory / SERVICES).exists(), output

    lab.start_worker(function)
    assert "starts at boot" in lab.run(*powershell(lines))
    assert name in lab.admin("worker", "list")
    (directory,) = (lab.directory / SERVICES).iterdir()
    settings = lab.run("wine", "reg", "query", rf"HKLM\System\CurrentControlSet\Services\{directory.name}")
    assert "Start REG_DWORD 0x2" in " ".join(settings.split()) and "NT SERVICE" in settings and "pnt_" not in settings, settings

    # The check passes, but the sidecar can't start, because its ops port is the worker's.
    code, output = lab.attempt(*powershell(f"{lines.rstrip()} --ops {function.address}"))
    assert code != 0 and "another process uses this port" in output and "The previous service is restored" in output, output

    (lab.directory / "server.key").unlink()
    with (lab.directory / "pontoon.exe").open("ab") as binary:
        binary.write(b"newer")
    assert "Upgrading" in lab.run("downloaded", "sidecar", "--install")
    assert (directory / "pontoon.exe").read_bytes().endswith(b"newer")

    ((sidecar, command),) = service_processes("sidecar").items()
    assert "pnt_" not in command, command
    os.kill(sidecar, signal.SIGKILL)
    log = directory / "state/sidecar.log"
    wait_until("the restart", lambda: "attached to a node" in log.read_text().partition("restarting it")[2])

    stream = lab.start("stream", *lab.call_command(function, "--stream", "--times=10"))
    wait_until("the stream", lambda: lab.log("stream"))
    removal = lab.start("removal", "downloaded", "sidecar", "--uninstall", f"--name={name}", f"--worker={function.address}")
    wait_until("the drain", lambda: "draining" in log.read_text().partition("restarting it")[2])
    assert stream.poll() is None
    assert stream.wait(TIMEOUT) == 0 and json.loads(lab.log("stream").splitlines()[-1])["sum"] == 10
    assert removal.wait(TIMEOUT) == 0
    assert not (lab.directory / SERVICES).exists() and not service_processes("sidecar")
    assert lab.attempt("wine", "net", "start", directory.name)[0] != 0


def o_ins_1b_client_key_downloads_connect(lab: Lab) -> None:
    function = lab.publish("laptop")
    (lab.directory / "pontoon.exe").unlink()
    lab.start("laptop", *powershell(block_of_guide("powershell", "connect").replace("pnt_c_...", function.key)))
    wait_until("connect", lambda: "Listening on" in lab.log("laptop"))
    assert "403" in lab.attempt("curl", "-fsS", f"{URLS[0]}/.pontoon/install/windows-x86_64")[1]


CHECKS = [
    unsupported_commands_say_what_to_do,
    admin_commands_read_the_files_of_notepad_and_powershell,
    k_ops_3h_service_installs_restarts_upgrades_drains_and_uninstalls,
    o_ins_1b_client_key_downloads_connect,
]
