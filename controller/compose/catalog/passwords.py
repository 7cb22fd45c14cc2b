"""Replace the passwords that a template spells out, because everyone can read them.

A password is recognized by the name of its variable. It is often a common word, such as `postgres`, so it is replaced
elsewhere only where the context shows a password. The plan names each replacement, and each doubt.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection
from functools import partial
from operator import methodcaller

from controller.compose.catalog import values
from controller.compose.catalog.document import TemplateDocument
from controller.compose.catalog.values import MISSING_VALUE, TemplateValues
from controller.compose.types import Remarks

_SECRET_NAME = re.compile(
    r"(?i).*(PASSWORD|PASSWD|PASSPHRASE|(?<![A-Z])PASS|DBPASS|_PWD|SECRET|SALT|TOKEN(_WEBHOOK)?|KEY_BASE"
    r"|(ACCESS|INVITE|PASS)_?CODE|_PW|_PSK"
    r"|(SECRET|SECRET_ACCESS|ADMIN|APP|API|ENC|ENCRYPTION|MASTER|SIGNING|JWT|CREDS|SESSION|AUTH)_?KEY)"
)
_KEY_NAME = re.compile(r"(?i)(?!.*(PUBLIC|PRIVATE|LICENSE))(.*_)?(KEY|IV|SECRET)(_.*)?")
_KEY = re.compile(r"[0-9a-f]{32,}|[\w+/-]{22,86}==?")
"""Under a name that is ambiguous, only random bytes count as a secret. Half of a key pair cannot be generated."""
_SCOPED_TOKEN = re.compile(r"(?:[\w*:-]+\.)?([\w-]{16,})")
_LOGIN_NAME = re.compile(r"(?i).*(USERS?|AUTH|LOGIN|CREDENTIALS?)")
_LOGIN = re.compile(r"([\w.@-]+:|neo4j/)([^\s:/,$]*[A-Za-z][^\s:/,$]*)")
_FOREIGN_NAME = re.compile(
    r"(?i)SMTP|MAIL_|MAILER|OAUTH|OIDC|CLIENT_SECRET|AWS_|OPENAI|OPENROUTER|ANTHROPIC|GOOGLE|GITHUB|CLOUDFLARE|STRIPE"
    r"|WORKOS"
)
"""The credentials of an outside service are examples for the user to replace. A random value would not work either."""
_SETTING = re.compile(r"(?i)true|false|yes|no|on|off|none|null|user_provided|\d{1,3}|\W*|/.*|\w+://.*")
_OPTION = r"--(?:requirepass|pass|password)[ =\0]['\"]?"
_ASSIGNMENT = r"(?i:password|passwd|\bpass|_pass|pwd|secret|secret_?key)['\"]?[ \t]*[=:>][ \t]*['\"]?"
_CONTEXT = rf"{_OPTION}|{_ASSIGNMENT}|[ \0](?:-p|-[ap][ \0])['\"]?|(?i:password|identified by) '"
_LITERAL = r"(\w[\w!@#%^*+-]{2,})(?=['\"\s;<]|$)"
_CONFIG_LINE = re.compile(
    r"""(?im)^[ \t]*([\w.-]*(?:password|secret))(?:: +["']?| *= *["'])(\w[\w!@%^*+-]{2,})["']?(?: +#.*)?$"""
)
_COMMENT = re.compile(r"(?m)^[ \t]*#.*|(?s:<!--.*?-->)")
_HASH_NAME = re.compile(r"(?i).*(PASS(WORD)?_?(HASH|MD5|SHA\d*)|HASHED_PASSWORD)")
_URL_USER = r"://[^\s:/@]*:"
_CRYPT_HASH = r"\$(?:2[abxy]|argon2(?:id|i|d)|apr1|[156y]|scrypt|pbkdf2[\w-]*)\$[\w$=,./+-]{20,}"
"""The format of crypt(5) and its relatives."""
_DISTINCT_LENGTH_MIN = 16
_RANDOM_LENGTH_MIN = 6
"""A shorter generated value can be part of a fixed password by chance."""


def replace_fixed_passwords(
    document: TemplateDocument, known: TemplateValues, own_values: Collection[str], remarks: Remarks
) -> None:
    """Replace each fixed password with a value named `SERVICE.VARIABLE`. `own_values` come from the user."""
    for password, places in _find_passwords(document, known, own_values).items():
        names = [f"{service}.{key}" for service, key in places]
        name = min(names, key=lambda name: (name not in known.given, name not in known.generated))
        new = known.get(name, partial(_similar_value, password))
        for other in names:  # A later version of the template may keep only one of these variables.
            known.used[other] = new
            if name in known.generated:
                known.generated.setdefault(other, known.generated[name])
        old_envs = {service: document.env(service) for service in document.services}
        document.rewrite(partial(_replace_in_text, password, new))
        for service in document.services:
            for key, value in document.env(service).items():
                if _password_in(key, value) == password and value not in own_values:
                    document.services[service]["environment"][key] = value.removesuffix(password) + new
            changed = sorted(key for key, _ in document.env(service).items() - old_envs[service].items())
            if copies := [key for key in changed if (service, key) not in places]:
                remarks.note(service, f"also gets the value of {name} in {', '.join(copies)}")
        if name not in known.given:
            _note_replacement(document, places, new, remarks)
    for service in document.services:
        _note_remaining(document, service, known, own_values, remarks)


def replace_fixed_hashes(
    document: TemplateDocument, known: TemplateValues, own_values: Collection[str], remarks: Remarks
) -> list[str]:
    """Replace each password hash with the user's value for `SERVICE.hash`. Return the names that have no value.

    A hash is not generated, because each app needs its own algorithm and parameters.
    """
    names: dict[str, str] = {}
    for service in document.services:
        hashes = re.findall(_CRYPT_HASH, _COMMENT.sub("", document.text_of(service)))
        hashes += [text for key, text in document.env(service).items() if _is_plain_hash(key, text)]
        for index, old in enumerate(dict.fromkeys(hashes)):
            if _is_fixed(old, known, own_values) and not any(old in own for own in own_values):
                name = names.setdefault(old, f"{service}.hash{index or ''}")
                form = old[: old.index("$", 1) + 1] + "..." if old.startswith("$") else f"of {len(old)} characters"
                remarks.note(service, f"its fixed password hash is not used; --set {name} to yours, in the form {form}")
    for old, name in names.items():
        known.used[name] = known.given.get(name) or MISSING_VALUE
        document.rewrite(methodcaller("replace", old, known.used[name]))
    return [name for name in names.values() if not known.given.get(name)]


def _is_plain_hash(key: str, value: str) -> bool:
    return bool(_HASH_NAME.fullmatch(key) and _KEY.fullmatch(value))


def _password_in(key: str, value: str) -> str:
    """Return the end of a variable's value that is a password, which may be all of it or nothing."""
    if _LOGIN_NAME.fullmatch(key) and (login := _LOGIN.fullmatch(value)):
        return login[2]
    if key.upper().endswith("_TOKENS") and (token := _SCOPED_TOKEN.fullmatch(value)):
        return token[1]
    return value if _SECRET_NAME.fullmatch(key) or (_KEY_NAME.fullmatch(key) and _KEY.fullmatch(value)) else ""


def _is_fixed(value: str, known: TemplateValues, own_values: Collection[str]) -> bool:
    parts = [new for new in known.generated.values() if len(new) >= _RANDOM_LENGTH_MIN or new == value]
    parts += [own for own in own_values if len(own) >= _DISTINCT_LENGTH_MIN]
    return not (any(part in value for part in parts) or value in own_values or _SETTING.fullmatch(value))


def _find_passwords(
    document: TemplateDocument, known: TemplateValues, own_values: Collection[str]
) -> dict[str, list[tuple[str, str]]]:
    """Return the services and variables that have each fixed password."""
    places: dict[str, list[tuple[str, str]]] = {}
    for name, service in document.services.items():
        env = document.env(name)
        found = {
            key: _password_in(key, env[key])
            for key in env
            if env[key] not in own_values and not _FOREIGN_NAME.search(key)
        }
        if option := re.search(_OPTION + _LITERAL, " ".join(service.get("command") or ())):
            found["command"] = option[1]
        settings = _CONFIG_LINE.findall(document.text_of(name))
        for index, (key, value) in enumerate(settings):
            if not _FOREIGN_NAME.search(key):
                found[f"{key}.{index}" if key in found else key] = value
        for key, value in found.items():
            if _is_fixed(value, known, own_values):
                places.setdefault(value, []).append((name, key))
    return places


def _similar_value(password: str) -> str:
    """Return a random value in the same encoding, because an app may need a key of an exact size."""
    if re.fullmatch(r"[0-9a-f]{32,}", password):
        return values.random_hex(len(password))
    if match := re.fullmatch(r"(base64:)?([\w+/-]{22,})(==?)", password):
        # Letters and digits are valid in both alphabets. The last character has padding bits, which must be zero.
        return f"{match[1] or ''}{values.random_password(len(match[2]) - 1)}A{match[3]}"
    length = len(password) if len(password) in (16, 24) else max(len(password), 32)
    return values.random_password(length) if password.isalnum() else values.random_password_with_symbol(length)


def _replace_in_text(password: str, new: str, text: str) -> str:
    literal = re.escape(password)
    context = rf"{_CONTEXT}|(?<![\w-])" if len(password) >= _DISTINCT_LENGTH_MIN else _CONTEXT
    pattern = rf"({_URL_USER}|^\w+:){literal}(?=@)|({context}){literal}(?![\w@.!-])"
    return re.sub(pattern, lambda match: (match[1] or match[2]) + new, text)


def _note_replacement(document: TemplateDocument, places: list[tuple[str, str]], new: str, remarks: Remarks) -> None:
    for service, key in places:
        remarks.note(service, f"the template's fixed value of {key} is replaced with a generated one")
    service, key = places[0]
    image = document.services[service]["image"]  # A worker with the same image is not the password's server.
    others = [name for name, other in document.services.items() if other["image"] != image]
    is_login = re.search(
        "(?i)POSTGRES|MYSQL_PASS|MARIADB_PASS|MONGO|CLICKHOUSE|REDIS|RABBIT|MINIO|S3|DB_PASS|DATABASE|command", key
    )
    if is_login and others and not any(new in document.text_of(name) for name in others):
        assignment = shlex.quote(f"{service}.{key}=OLD")
        advice = f"if an image has the old one built in, pass --set {assignment} at the first install"
        remarks.note(service, f"WARNING: no service with another image receives the new {key}; {advice}")


def _note_remaining(
    document: TemplateDocument, service: str, known: TemplateValues, own_values: Collection[str], remarks: Remarks
) -> None:
    is_fixed = partial(_is_fixed, known=known, own_values=own_values)
    env = {key: value for key, value in document.env(service).items() if is_fixed(value)}
    if keys := [key for key in env if _SECRET_NAME.fullmatch(key) or re.search("(?i)_(KEY|TOKENS|HASH)$", key)]:
        remarks.note(service, f"keeps the template's public value of {', '.join(keys)}; --set or --override changes it")
    text = _COMMENT.sub("", document.text_of(service))
    literals = re.findall(_ASSIGNMENT + _LITERAL, text) + re.findall(rf"{_URL_USER}([^\s@/${{]+)@", text)
    if any(map(is_fixed, literals)):
        advice = "find it with `flynn catalog show --source`, and change it in the app or with --override"
        remarks.note(service, f"WARNING: a file, URL or command may still have a fixed password; {advice}")
