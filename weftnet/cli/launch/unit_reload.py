"""Implements ``ExecReload=`` of weft.service, which applies weft.env and the installed release.

If either has changed, a new node replaces the running one by a handover. If neither has changed,
the running node only rereads its peers file.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path

from weftnet.base.errors import ConfigError
from weftnet.cli.launch import launcher, running
from weftnet.cli.launch.arguments import explicit, options_of, parse
from weftnet.cli.launch.running import Node
from weftnet.cli.launch.stored import STAGED, Stored, correct_service, staged_path, with_words
from weftnet.control.password import VARIABLE, find_password
from weftnet.control.run_lock import CHANGE_NAME, RunLock
from weftnet.options.common import DEFAULT_CONTROL_SOCKET
from weftnet.options.env_file import ARGS, split_words
from weftnet.options.settings import Settings


def reload_unit(main_pid: int, path: Path) -> bool:
    """Reload the unit whose main process is ``main_pid`` and whose settings file is ``path``.

    Returns False if the new node has failed. The new node has then logged its reason, and the
    previous node keeps running.

    Raises:
        ConfigError: the new settings have a mistake, or need a restart of the unit.
    """
    staged = staged_path(path)
    if RunLock(DEFAULT_CONTROL_SOCKET, CHANGE_NAME).holder() is not None and staged.exists():
        os.environ.update({ARGS: Stored(staged).file.variables[ARGS], STAGED: "1"})
    environ, main = dict(os.environ), Node(main_pid, None)
    # Replace only the words of WEFT_ARGS, because a drop-in may have added others to ExecStart=.
    before, after = (split_words(each.get(ARGS, "")) for each in (main.environ(), environ))
    arguments = with_words(main.arguments(), before, after)
    context = parse(correct_service(["launch", *arguments], path, os.environ)[1:], str(path))
    options, settings = options_of(context), Settings.from_environ(os.environ)
    assert settings is not None
    with launcher.replacing(options.control_socket):
        node = running.find(options.control_socket)
        if node is None or node.pid != main_pid:
            raise ConfigError("the node has ended, or has another --control-socket; restart it")
        is_current = not node.outdated(options, os.environ) and node.runs_this_program()
        if is_current and node.has_settings(settings):
            os.kill(main_pid, signal.SIGHUP)
            return True
        if "NOTIFY_SOCKET" not in environ:
            raise ConfigError("a handover needs NotifyAccess=exec; run systemctl restart weft")
        from weftnet.cli.launch.change_checks import check_change  # its imports take a while

        check_change(options, explicit(context), node, str(path))
        if not options.no_password and not find_password(options.password_file, os.environ).value:
            environ |= _credential(node)
        return launcher.replace(node, arguments, environ, log=None)


def _credential(node: Node) -> dict[str, str]:
    """Return the password from the running node's systemd credential, as a variable.

    systemd gives ``ExecReload=`` no credentials, so the successor gets the password in a variable.
    A node that is such a successor itself has only that variable, which is then passed on.
    """
    own = node.environ()
    if directory := own.get("CREDENTIALS_DIRECTORY"):
        own["CREDENTIALS_DIRECTORY"] = f"/proc/{node.pid}/root{directory}"
    # The variable came from the file, not from a credential.
    if node.settings is not None and VARIABLE in node.settings.values:
        own.pop(VARIABLE, None)
    password = find_password(None, own).value
    return {} if password is None else {VARIABLE: os.fsdecode(password)}
