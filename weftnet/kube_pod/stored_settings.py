"""This module compares the running node's settings with those that its next pod would get.

The cluster stores those settings in a Secret and in ConfigMaps, which the kubelet keeps up to date
in this pod's volumes. The node applies changed passwords from the Secret. It warns of every other
difference, which would otherwise show only when one node restarts.

Ref: docs/design/cluster.md#stored-and-running-settings.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from nacl.exceptions import CryptoError
from nacl.secret import SecretBox

from weftnet.base.errors import ConfigError
from weftnet.base.files import replace_file
from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler
from weftnet.base.text import list_some
from weftnet.base.threads import run_in_thread
from weftnet.base.timer_scale import scaled
from weftnet.contract.warnings import NodeWarning, WarningCode, not_writable
from weftnet.control.password import OLD_VARIABLE, VARIABLE, Password, take_password
from weftnet.kube_pod.secret import COPY_KEY_VARIABLE, DIRECTORY_VARIABLE, read_secret, read_volume
from weftnet.options.variables import SETTINGS

#: Minimum time for which a replaced password is accepted. The kubelets of different Nodes update
#: the Secret's volume up to 90 s apart.
GRACE_S: Final = scaled(180.0, power=2)
_POLL_S: Final = scaled(5.0)
#: The variable with the path of the ConfigMaps' volume.
_SETTINGS_DIR: Final = "WEFT_SETTINGS_DIR"
#: The prefix of the variables that have the ConfigMaps' values at the pod's start.
_AT_START: Final = "AT_START_"
#: The variable with the path of a file that vanishes when the Secret is deleted. It is needed if
#: the Secret's own volume keeps its files in that case.
_PROBE: Final = "WEFT_SECRET_PROBE"

_GONE: Final = "the Secret with the password is gone, or has no keys"
_FIRST_PASSWORD: Final = NodeWarning(
    WarningCode.SECRET_NOT_APPLIED,
    "the Secret weave-passwd has a password, but this node started without one; a node that "
    "restarts will use it, and will not connect to this one",
    "change to the password with 'kubectl -n kube-system delete pods -l name=weave-net', or "
    "delete the Secret",
)

log = logging.getLogger(__name__)


class Passwords(msgspec.Struct, frozen=True):
    """The last valid content of the Secret, and the password that it has ``replaced``."""

    new: bytes
    old: bytes
    replaced: bytes = b""
    replaced_at: float = 0.0

    def __repr__(self) -> str:
        return "Passwords()"

    @classmethod
    def of(cls, variables: Mapping[str, str]) -> Passwords:
        """Read the passwords from their variables."""
        new, old = (os.fsencode(variables.get(name, "")) for name in (VARIABLE, OLD_VARIABLE))
        return cls(new, b"" if old == new else old)

    def follow(self, stored: Passwords, now: float) -> Passwords:
        """Return the state after the Secret was read."""
        if stored.new != self.new:
            return Passwords(stored.new, stored.old, self.new, now)
        if now < self.replaced_at + GRACE_S:
            return Passwords(stored.new, stored.old, self.replaced, self.replaced_at)
        return Passwords(stored.new, stored.old)

    def variables(self) -> dict[str, str]:
        """Return the accepted passwords by their variables."""
        return {
            VARIABLE: os.fsdecode(self.new),
            OLD_VARIABLE: os.fsdecode(self.old or self.replaced),
        }


class StoredSettings:
    """Follows the stored settings for one control process.

    The constructor puts the current passwords into ``environ``. The file ``copy`` passes changed
    passwords on to a restarted control process, which may find the Secret gone. The file is
    encrypted, and only this run of the container and its spare container have the key. If
    ``has_keys`` is true, WEFT_HOST_KEYS is set, so the next pod needs no Secret.
    """

    def __init__(
        self, environ: MutableMapping[str, str], copy: Path, *, has_keys: bool = False
    ) -> None:
        self._has_keys = has_keys
        self._copy = copy
        key = environ.pop(COPY_KEY_VARIABLE, "")
        self._environ = dict(environ)
        self._box = SecretBox(bytes.fromhex(key)) if key else None
        self._passwords = Passwords.of(environ)
        if self._box is not None:
            with suppress(OSError, CryptoError):
                content = self._box.decrypt(copy.read_bytes())
                self._passwords = msgspec.msgpack.decode(content, type=Passwords)
        self._saved = self._passwords
        self.warnings: tuple[NodeWarning, ...] = ()
        # The Secret may have changed long ago, while this pod waited to replace the old one. Count
        # GRACE_S from the time of that change.
        with suppress(KeyError, OSError):
            age_s = time.time() - Path(environ[DIRECTORY_VARIABLE]).stat().st_mtime
            self.check(time.monotonic() - max(age_s, 0))
        self.check(time.monotonic())
        if self._box is not None:
            environ.update(self._passwords.variables())

    async def run(self, change_password: Callable[[Password], None]) -> None:
        """Follow the volumes until cancelled."""

        async def follow() -> None:
            if password := await run_in_thread(self.check, time.monotonic()):
                log.info("passwords changed", extra=kv(accepts_old=password.old is not None))
                change_password(password)

        if self._box is not None or _SETTINGS_DIR in self._environ:
            await Reconciler("follow its Secret and settings", follow, interval_s=_POLL_S).run()

    def check(self, now: float) -> Password | None:
        """Read the volumes, and renew the warnings; return the passwords if they have changed."""
        before = self._passwords.variables()
        self.warnings = (*self._follow_secret(now), *_changed_variables(self._environ))
        after = self._passwords.variables()
        return None if after == before else take_password(None, after)

    def _follow_secret(self, now: float) -> Iterator[NodeWarning]:
        if self._box is None:
            return
        running = self._passwords
        try:
            stored = Passwords.of(read_secret(Path(self._environ[DIRECTORY_VARIABLE])))
            probe = self._environ.get(_PROBE)
            is_gone = not stored.new or (probe and not os.path.lexists(probe))
            fault = _GONE if running.new and is_gone and not self._has_keys else ""
        except ConfigError as err:
            stored, fault = running, str(err)
        if fault:
            text = f"this node keeps running as it is, but its next pod will not start: {fault}"
            remedy = "restore it" if fault == _GONE else ""
            yield NodeWarning(WarningCode.SECRET_NOT_APPLIED, text, remedy)
        if running.new:
            self._passwords = running.follow(stored if stored.new else running, now)
        elif stored.new and not self._has_keys:
            yield _FIRST_PASSWORD
        if self._passwords != self._saved:
            try:
                replace_file(self._copy, self._box.encrypt(msgspec.msgpack.encode(self._passwords)))
                self._saved = self._passwords
            except OSError as err:
                yield not_writable(f"cannot write {self._copy}: {err.strerror}")


def _changed_variables(environ: Mapping[str, str]) -> Iterator[NodeWarning]:
    """Warn of variables that the ConfigMaps would give the next pod with another value."""
    try:
        files = read_volume(Path(environ[_SETTINGS_DIR]))
    except KeyError, OSError:  # a manifest of one's own may lack the volume
        return
    stored = {name: os.fsdecode(value) for name, value in files.items() if name[0] != "."}
    started = {
        name.removeprefix(_AT_START): environ[name]
        for name in environ
        if name.startswith(_AT_START)
    }

    def is_changed(name: str) -> bool:
        running = environ.get(name)
        # The pod's own variables override the ConfigMaps, and the ConfigMaps override the variables
        # that the kubelet sets.
        is_of_kubelet = name.startswith("KUBERNETES_SERVICE_") and name not in started
        return stored.get(name) != running and (running == started.get(name) or is_of_kubelet)

    if changed := sorted(filter(is_changed, stored | started)):
        yield NodeWarning(
            WarningCode.SETTINGS_NOT_APPLIED,
            f"the ConfigMap {SETTINGS} or kubernetes-services-endpoint has changed since this pod "
            f"started: {list_some(changed)}",
            "undo the change, or apply it with 'kubectl -n kube-system rollout restart "
            "daemonset/weave-net'",
        )
