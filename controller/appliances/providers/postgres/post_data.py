"""Adapt the last section of a dump, which has its policies and fills its materialized views, to the app's role.

These functions are pure. The result runs with the app's privileges, so they are not a security boundary.
"""

from __future__ import annotations

import re

_NAME = r'(?:"(?:[^"]|"")+"|[^\s".,;]+)'
_POLICY = re.compile(
    rf"^CREATE POLICY (?P<policy>{_NAME} ON {_NAME}\.{_NAME})(?P<options>(?: AS RESTRICTIVE)?(?: FOR [A-Z]+)?)"
    rf" TO (?P<roles>{_NAME}(?:, {_NAME})*)",
    re.MULTILINE,
)
_POLICY_ENTRY = re.compile(r"\d+; \d+ \d+ POLICY .*")
_MANAGED_DATABASE = re.compile(r"db_[0-9a-f]{16}")
_UNUSED_ROLE = "postgres"
"""It always exists, no app is a member of it, and policies have no effect on it."""


def adapt_post_data(script: str, table_of_contents: str) -> tuple[str, list[str]]:
    """Return the script to run, and a notice for each policy that applies to no role afterwards.

    The app takes the place of the tables' owner, and sees what that role saw. Giving it the policies of other roles
    as well, such as an administrator's, would silently widen its access.
    """
    entries, notices = _POLICY_ENTRY.findall(table_of_contents), []

    def map_role(quoted: str) -> str:
        name = quoted[1:-1].replace('""', '"') if quoted.startswith('"') else quoted
        if name.startswith("pg_"):
            return quoted
        if database := _MANAGED_DATABASE.match(name):  # All roles of a managed database stand for its app.
            is_owner = any(entry.split()[-1].startswith(database[0]) for entry in entries)
        else:
            is_owner = any(entry.endswith(f" {name}") for entry in entries)
        return "CURRENT_USER" if is_owner else _UNUSED_ROLE

    def map_policy(match: re.Match[str]) -> str:
        roles = sorted({map_role(name) for name in re.findall(_NAME, match["roles"])})
        if roles == [_UNUSED_ROLE]:
            notices.append(
                f"a policy for the role {match['roles']} does not apply to the app; "
                f"to apply it, run: ALTER POLICY {match['policy']} TO CURRENT_USER"
            )
        return f"CREATE POLICY {match['policy']}{match['options']} TO {', '.join(roles)}"

    # With row security off, refreshing a view of a table that forces it is an error.
    script = script.replace("\nSET row_security = off;\n", "\nSET row_security = on;\n", 1)
    return _POLICY.sub(map_policy, script), notices
