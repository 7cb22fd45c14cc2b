"""The `flynn` commands that correspond to those of Heroku, Dokku and Fly."""

from __future__ import annotations

from collections.abc import Sequence

FOREIGN_COMMANDS = {
    "access-log on": "nginx:access-logs",
    "apps": "apps:list list projects",
    "autoscale": "ps:autoscale",
    "cert": "certs:auto certs:check certs:info certs:report certs:show letsencrypt",
    "cert add FILE": "certs:create certs:update",
    "team": "orgs",
    "tunnel APP:PORT": "ps:forward",
    "user me": "auth:whoami whoami",
    "login": "auth",
    "logout": "auth:logout",
    "completion bash": "autocomplete",
    "cp web:PATH .": "ps:copy sftp ssh:sftp",
    "create NAME": "apps:create init launch",
    "cron": "cron:report scheduler",
    "delete": "apps:delete apps:destroy destroy",
    "deploy": "builds:create container:push container:release git:from-archive ps:rebuild",
    "deploy --image IMAGE": "git:from-image",
    "env": "config secrets",
    "env export": "config:export config:pull",
    "env get KEY": "config:get",
    "env import FILE": "config:import config:push secrets:import",
    "env set BUILDPACK_URL=URL": "builder buildpacks",
    "env set DOCKERFILE_PATH=PATH": "builder-dockerfile",
    "env set KEY=VALUE": "config:add config:set secrets:set",
    "env unset KEY": "config:remove config:unset secrets:unset",
    "exec": "enter machine:exec ps:exec ssh",
    "export": "config:save",
    "healthcheck": "checks",
    "info": "apps:info apps:report report status url urls",
    "key": "ssh-keys",
    "key add": "ssh-keys:add",
    "key remove FINGERPRINT": "ssh-keys:remove",
    "kill JOB": "dyno:kill machine:kill ps:kill run:stop",
    "limit set web memory=1G": "dyno:resize dyno:type ps:resize ps:type resource:limit scale:memory scale:vm",
    "log": "logs:failed",
    "log -f": "logs:tail",
    "maintenance off": "maintenance:disable",
    "maintenance on": "maintenance:enable",
    "mysql": "mariadb",
    "mysql console": "mariadb:connect mysql:connect",
    "mysql dump": "mariadb:export mysql:export",
    "mysql restore": "mariadb:import mysql:import",
    "open": "apps:open",
    "pg backups create": "pg:backups:capture postgres:backup",
    "pg dump": "pg:backups:download pg:pull postgres:export",
    "pg fork": "pg:copy postgres:clone",
    "pg psql": "mpg:connect pg:connect postgres:connect psql",
    "pg restore": "pg:backups:restore pg:push postgres:import",
    "port": "ports:report ports:set proxy:ports services",
    "ps": "dyno machine machines ps:inspect ps:report",
    "redis console": "redis:connect",
    "redis dump": "redis:export",
    "redis restore": "redis:import",
    "release": "apps:releases",
    "release rollback": "rollback",
    "release show": "releases:info",
    "remote add -a APP": "git:clone git:remote",
    "rename NAME": "apps:rename",
    "repository reset": "repo:reset",
    "resource": "addons mysql:list pg:list postgres:list redis:list",
    "resource add mysql": "mariadb:create mysql:create",
    "resource add postgres": "addons:add addons:create mpg:create pg:create postgres:create",
    "resource add redis": "redis:create",
    "resource attach NAME": "addons:attach mariadb:link mysql:link pg:attach postgres:attach postgres:link redis:link",
    "resource remove NAME": "addons:destroy addons:detach postgres:destroy postgres:detach postgres:unlink",
    "resource rotate NAME": "pg:credentials:rotate",
    "restart": "apps:restart dyno:restart machine:restart ps:restart",
    "review": "reviewapps",
    "route": "domains",
    "route add http DOMAIN": "domains:add domains:set",
    "route remove DOMAIN": "domains:remove",
    "run bash": "console",
    "run -d COMMAND": "run:detached",
    "scale": "scale:show",
    "scale web=0": "dyno:stop machine:stop ps:stop stop",
    "scale web=1": "dyno:scale machine:start ps:scale ps:start scale:count start",
    "volume": "storage volumes",
    "volume add NAME:PATH": "storage:mount volume:create volumes:create",
    "volume backups": "volumes:snapshots",
    "volume remove NAME": "storage:unmount volume:destroy volumes:destroy",
}
"""For each `flynn` command, the other tools' commands. Their words are joined by colons, although Fly uses spaces."""
_COMMANDS = {foreign: command for command, names in FOREIGN_COMMANDS.items() for foreign in names.split()}


def find_equivalent(words: Sequence[str], known_count: int) -> tuple[str, str] | None:
    """Return the longest foreign command that `words` start with, and its `flynn` equivalent.

    The first `known_count` words are a `flynn` command, so only a longer match counts.
    """
    for count in range(len(words), known_count, -1):
        if command := _COMMANDS.get(":".join(words[:count])):
            return " ".join(words[:count]), command
    return None
