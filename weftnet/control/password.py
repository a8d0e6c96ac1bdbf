"""Reads and checks the network's password, whose bytes go into the session keys unchanged.

The password comes from the first of these sources that exists:

1. The file that ``--password-file`` names.
2. The variable WEAVE_PASSWORD.
3. The systemd credential ``weave-password``.

As in Weave Net, an empty variable means no password, and a newline at the end of the variable is
part of the password. In a file, a byte order mark, the line ending and any empty lines are ignored.
An empty file is an error, since it is never intended.

During a password rotation, ``--old-password-file`` or else WEAVE_PASSWORD_OLD holds the previous
password. Nothing here logs or prints a password, or puts one into a message.

Only ``--no-password`` makes a node run unencrypted. Without that option, a node that has had a
password or host keys refuses to start without either, and a new node is *locked by default*: it
admits nobody until it invites a host, joins by a token, or gets a password.

Ref: docs/protocol/mesh.md#session-key, docs/reference/commands.md#weft-launch,
docs/operate/security.md.
"""

from __future__ import annotations

import codecs
import os
import re
import stat
from collections.abc import Mapping, MutableMapping
from pathlib import Path
from typing import Final, NamedTuple

from weftnet.base.errors import ConfigError, StartRefusedError
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.linux.devices import index_of
from weftnet.options.node import ControlOptions
from weftnet.options.variables import SECRETS
from weftnet.state.key_files import KeyFiles
from weftnet.state.password_record import LockRecord, PasswordRecord
from weftnet.state.store import state_path

VARIABLE: Final = SECRETS[0]
OLD_VARIABLE: Final = SECRETS[1]
CREDENTIAL: Final = "weave-password"
#: Minimum length in bytes of a password in a file. To join a cluster that already has a shorter
#: password, use the variable instead.
LENGTH_MIN: Final = 8
_LENGTH_MAX: Final = 4096
#: Maximum file size. It leaves room for a byte order mark and for empty lines around the password.
_FILE_LEN_MAX: Final = 2 * _LENGTH_MAX
#: A shorter password counts as guessable. One handshake lets an attacker test guesses offline, at
#: the speed of SHA-256.
_STRONG_LEN: Final = 20
#: Minimum number of distinct three-character substrings in a password that is not guessable. Those
#: that occur in ``_SEQUENCES`` are not counted.
_TRIPLES_MIN: Final = 12
_SEQUENCES: Final = "abcdefghijklmnopqrstuvwxyz 01234567890 qwertyuiopasdfghjklzxcvbnm"
GENERATOR: Final = "openssl rand -base64 32"
#: Passwords that anyone can read: two examples that the manual once had, a well-known
#: example, and the generator command itself, pasted in place of its output.
_PUBLISHED: Final = (
    "choose a long random password",
    "one password for all hosts",
    "correct horse battery staple",
    GENERATOR,
)

NO_PASSWORD: Final = NodeWarning(
    WarningCode.NO_PASSWORD,
    "no password: anyone who reaches the port can join, read and change everything",
    "run 'weft invite' to encrypt, or give --password-file",
)
#: Replaces NO_PASSWORD on a node that admits only known addresses.
BY_ADDRESS: Final = NodeWarning(
    WarningCode.NO_PASSWORD,
    "no password: traffic between hosts is not encrypted, and peers are admitted by their address",
)


class Password(NamedTuple):
    """The password, None if there is none, with warnings for the operator.

    ``old`` is the previous password, which is accepted as well.
    """

    value: bytes | None
    warnings: tuple[NodeWarning, ...] = ()
    old: bytes | None = None

    def __repr__(self) -> str:
        return f"Password({'set' if self.value else 'none'}, {self.warnings!r})"


def take_password(
    file: Path | None, environ: MutableMapping[str, str], old_file: Path | None = None
) -> Password:
    """Return the password as :func:`find_password` does, together with the old password.

    Both variables are removed from ``environ``, so that child processes do not inherit them.

    Raises:
        ConfigError: :func:`find_password` raises it, or there is only an old password.
    """
    try:
        found = find_password(file, environ)
    finally:
        environ.pop(VARIABLE, None)
        previous = os.fsencode(environ.pop(OLD_VARIABLE, ""))
    if old_file is None:
        if previous and found.value is None:
            raise ConfigError(f"{OLD_VARIABLE}: there is no new password; set {VARIABLE}")
        if previous in (b"", found.value):
            return found
        weak = _guessable(previous, "the old password")
        return Password(found.value, (*found.warnings, *weak), previous)
    if found.value is None:
        raise ConfigError("--old-password-file: there is no new password; give --password-file")
    try:
        old = _read(old_file, "--old-password-file", shared=_shared(old_file))
        if old.value == found.value:
            raise ConfigError("--old-password-file: it holds the same password as --password-file")
    except ConfigError as err:  # For example, the file was removed after the rotation.
        text = f"the old password is not accepted: {err}"
        unused = NodeWarning(WarningCode.OLD_PASSWORD, text, "correct or remove the option")
        return Password(found.value, (*found.warnings, unused))
    return Password(found.value, (*found.warnings, *old.warnings), old.value)


def find_password(file: Path | None, environ: Mapping[str, str]) -> Password:
    """Return the password from the first source that exists.

    Raises:
        ConfigError: the file cannot be read, or holds no usable password.
    """
    if file is not None:
        return _read(file, "--password-file", shared=_shared(file))
    text = environ.get(VARIABLE, "")
    if text:
        value = os.fsencode(text)
        return Password(value, (*_odd_ends(value, VARIABLE), *_guessable(value, "the password")))
    directory = environ.get("CREDENTIALS_DIRECTORY", "")
    if directory and (credential := Path(directory, CREDENTIAL)).exists():
        return _read(credential, f"credential {CREDENTIAL}", shared=False)
    return Password(None, (NO_PASSWORD,))


def check_password(
    options: ControlOptions, password: Password, *, was_encrypted: bool = False
) -> None:
    """Check that a node runs unencrypted only if the user intends that.

    ``was_encrypted`` is true if the caller knows of an earlier password, even if the node's own
    :class:`PasswordRecord` is missing.

    Raises:
        StartRefusedError: the password is missing, would not be used, or contradicts an option.
    """
    _check_key_options(options)
    if password.value is None:
        had_one = was_encrypted or PasswordRecord(options.db_prefix).exists()
        if had_one and not options.no_password and not uses_host_keys(options):
            if not os.path.lexists(KeyFiles(options.db_prefix).key):
                raise forgotten_password(in_pod=options.kubernetes)
            if not options.kubernetes:  # a pod keeps its key without any option
                raise StartRefusedError(
                    "this node has had host keys, and would now run unencrypted; launch it as "
                    "before, or with --join or --password-file; --no-password turns encryption off"
                )
    elif options.no_password:
        others = "" if options.kubernetes else f", {VARIABLE} or the credential {CREDENTIAL}"
        raise StartRefusedError(
            f"--no-password: the node also has a password, by --password-file{others}; remove one "
            "of the two"
        )


def is_locked_by_default(options: ControlOptions, password: Password, *, has_run: bool) -> bool:
    """Return whether the user has chosen neither a way to encrypt, nor to run unencrypted.

    ``has_run`` is true if a node has run on this host's state before.
    """
    prefix = options.db_prefix
    if password.value or options.no_password or options.kubernetes or uses_host_keys(options):
        return False
    if PasswordRecord(prefix).exists():
        return False
    return LockRecord(prefix).exists() or not has_run


def refuse_peers(options: ControlOptions) -> None:
    """Raise StartRefusedError if the node, which is given peers or a peers file, is locked.

    Control does not refuse a peers file itself, since such a node may have run without leaving any
    state. A launch from stored options therefore succeeds, and so does one that finds the bridge.
    """
    password = find_password(options.password_file, os.environ)
    has_state = os.path.lexists(state_path(options.db_prefix))
    has_run = options.static is None or has_state or bool(index_of(options.bridge))
    if is_locked_by_default(options, password, has_run=has_run):
        raise nothing_chosen()


def nothing_chosen() -> StartRefusedError:
    """Return the error for a node that is locked by default, but is to connect to others."""
    return StartRefusedError(
        "to connect to other hosts, give --join with a token of 'weft invite', --password-file "
        "with the network's password, or --no-password for an unencrypted network that anybody "
        "can join"
    )


def uses_host_keys(options: ControlOptions) -> bool:
    """Return whether a node starts with host keys."""
    if options.kubernetes:
        return options.host_keys
    if options.no_host_keys:
        return False
    return options.members_kubeconfig is not None or KeyFiles(options.db_prefix).has_list


def _check_key_options(options: ControlOptions) -> None:
    if options.host_keys and not options.kubernetes:
        raise StartRefusedError(
            "--host-keys: this is for a pod of Kubernetes; on a host, run 'weft invite' instead"
        )
    if options.kubernetes and options.members_kubeconfig is not None:
        raise StartRefusedError("--members-kubeconfig: a pod needs none; remove it")
    if options.no_host_keys and (options.host_keys or options.members_kubeconfig is not None):
        raise StartRefusedError("--no-host-keys: another option turns host keys on; remove one")
    if options.host_keys and options.no_password:
        raise StartRefusedError("--no-password: --host-keys turns encryption on; remove one")


def forgotten_password(*, in_pod: bool) -> StartRefusedError:
    """Return the error for a node that has lost its password."""
    remedy = (
        "put it into the Secret weave-passwd under the key weave-passwd, and restart the "
        "DaemonSet; or, to turn encryption off, set WEFT_NO_PASSWORD=1 in the ConfigMap "
        "weave-net-settings"
        if in_pod
        else "give --password-file, or --no-password to turn encryption off"
    )
    return StartRefusedError(f"this node has had a password, and now has none; {remedy}")


def is_guessable(value: bytes) -> bool:
    """Return whether a password is short, repetitive or published.

    A password that passes this check may still be weak.
    """
    text = value.decode(errors="replace").strip().lower()
    for phrase in _PUBLISHED:
        text = re.sub(r"[\W_]*".join(re.findall(r"\w+", phrase)), "", text)
    triples = {text[at : at + 3] for at in range(len(text) - 2)}
    novel = [each for each in triples if each not in _SEQUENCES and each[::-1] not in _SEQUENCES]
    periods = range(1, min(_STRONG_LEN, len(text) // 2 + 2))
    repeats = any(text.startswith(text[period:]) for period in periods)
    return len(text) < _STRONG_LEN or len(novel) < _TRIPLES_MIN or repeats


def _guessable(value: bytes, subject: str) -> tuple[NodeWarning, ...]:
    """Return a warning if the password is guessable.

    Every local user can read the warning, so it does not say which check has failed.
    """
    if not is_guessable(value):
        return ()
    text = f"{subject} can be guessed: it is shorter than {_STRONG_LEN} characters, "
    text += "repetitive or published"
    return (NodeWarning(WarningCode.WEAK_PASSWORD, text, f"rotate to one from '{GENERATOR}'"),)


def _shared(file: Path) -> bool:
    """Return whether users other than the file's owner can read it."""
    try:
        return bool(stat.S_IMODE(file.stat().st_mode) & (stat.S_IRGRP | stat.S_IROTH))
    except OSError:
        return False  # The attempt to read the file will report the error.


def _read(file: Path, source: str, *, shared: bool) -> Password:
    try:
        with file.open("rb") as opened:
            content = opened.read(_FILE_LEN_MAX + 1)
    except OSError as err:
        raise ConfigError(f"{source}: cannot read {file}: {err.strerror}") from err
    lines = content.removeprefix(codecs.BOM_UTF8).split(b"\n")
    filled = [line for line in lines if line.strip()] or lines[:1]
    value = filled[0].removesuffix(b"\r")
    if not value:
        raise ConfigError(f"{source}: {file} is empty; write the password into it")
    if b"\0" in value or len(filled) > 1:
        raise ConfigError(
            f"{source}: {file} is not one line of text; write only the password, in UTF-8"
        )
    if len(value) < LENGTH_MIN:
        raise ConfigError(
            f"{source}: the password in {file} is shorter than {LENGTH_MIN} bytes; choose a longer "
            f"one, or, if the cluster already uses this one, put it into the variable {VARIABLE}"
        )
    if len(value) > _LENGTH_MAX or len(content) > _FILE_LEN_MAX:
        raise ConfigError(f"{source}: {file} is longer than {_LENGTH_MAX} bytes")
    warnings = []
    if shared:
        text = f"{file} can be read by others"
        warnings.append(NodeWarning(WarningCode.WEAK_PASSWORD, text, f"chmod 600 {file}"))
    return Password(
        value,
        (*warnings, *_odd_ends(value, str(file)), *_guessable(value, f"the password in {file}")),
    )


def _odd_ends(value: bytes, source: str) -> tuple[NodeWarning, ...]:
    """Warn of white space at the ends of a password, which other nodes may not have."""
    if value == value.strip():
        return ()
    kind = "a newline" if value.endswith((b"\n", b"\r")) else "white space"
    where = "begins" if value[:1].isspace() and not value[-1:].isspace() else "ends"
    text = f"the password of {source} {where} with {kind}, which is part of it"
    text += ": nodes whose password lacks it refuse this one"
    return (NodeWarning(WarningCode.PASSWORD_WHITESPACE, text),)
