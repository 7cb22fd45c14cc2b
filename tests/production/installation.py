"""Set up the cluster and its apps with the commands of the guides."""

from __future__ import annotations

import re
import secrets
import shlex
import shutil
from collections.abc import Sequence
from functools import partial

from tests.production.history import APPS, PROJECT, PROJECT_APP, PROJECT_APPS
from tests.production.operator import ClusterOperator
from tests.production.shop_repository import commit_all
from tests.production.visitor import DOMAIN
from tests.support import forge
from tests.support.waiting import wait_until
from vagrant.lab.machine import Machine
from vagrant.lab.sandbox import ROOT

SEASON_REFERENCE = "'${{shared.SEASON}}'"


def make_up(operator: ClusterOperator, node: Machine) -> None:
    node.run("rm", "-rf", "hostd")
    shutil.copytree(operator.sources[0], node.root / "root/hostd", ignore=shutil.ignore_patterns("__pycache__"))
    operator.run(f"CLUSTER_DOMAIN={DOMAIN} make -C hostd up", node)


def join_node(operator: ClusterOperator) -> None:
    join_command = operator.query("hostd token", operator.node)["command"]
    operator.run('eval "$JOIN_COMMAND"', operator.site.add_machine(), JOIN_COMMAND=join_command)
    publish_addresses(operator)


def publish_addresses(operator: ClusterOperator) -> None:
    """Give the visitor only the floating address, if there are several nodes and their version has one."""
    is_floating = operator.site.servers.count > 1 and has_failover(operator)
    if is_floating:
        operator.run(f"hostd address set {operator.site.floating_address}", operator.node)
    operator.site.publish_addresses(is_floating=is_floating)


def install_nodes(operator: ClusterOperator) -> None:
    make_up(operator, operator.site.add_machine())
    if len(operator.sources) == 1:  # An earlier release has other images.
        operator.site.prepare_machines_from(operator.node)
    for _ in range(operator.site.servers.count - 1):
        join_node(operator)
    publish_addresses(operator)
    for node in operator.lab.machines() if operator.site.servers.cores else ():
        node.limit_cpu(operator.site.servers.cores)


def connect_teams(operator: ClusterOperator, output: str) -> None:
    """Run the `flynn cluster add` command in `output` for each team, with its token in place of the cluster key."""
    *args, _cluster_key = shlex.split(re.findall(r"^ *(flynn cluster add .*)", output, re.MULTILINE)[-1])
    for team, token in operator.tokens.items():
        operator.run(f"{shlex.join(args)} - --force", team, stdin=token)


def set_up_kit(operator: ClusterOperator) -> None:
    line = f"hostd kit setup {operator.site.s3.access().url} --ca s3-ca.pem"
    output = operator.run(line, operator.node, **operator.secrets).output
    operator.secrets["HOSTD_RECOVERY_KEY"] = re.findall(r"AGE-SECRET-KEY-1\w+", output)[0]


def has_grants(operator: ClusterOperator) -> bool:
    """Return whether the installed version is newer than release 1.0.0, which needs no grants."""
    return (operator.sources[0] / "controller/model/grants.py").exists()


def has_import(operator: ClusterOperator) -> bool:
    """Return whether the installed version is newer than release 1.0.0, which loads no compressed dump."""
    return (operator.sources[0] / "controller/model/extensions.py").exists()


def has_failover(operator: ClusterOperator) -> bool:
    """Return whether the installed version is newer than release 1.0.0, where the address and Valkey stay on a node."""
    return (operator.sources[0] / "hostd/node/floating_address.py").exists()


def share_variable(operator: ClusterOperator) -> None:
    grant = " && flynn grant add SEASON" if has_grants(operator) else ""
    operator.run(
        f"flynn team env set --team shop SEASON=first{grant} && flynn env set BANNER=Welcome/{SEASON_REFERENCE}"
    )


def set_up(operator: ClusterOperator, *, is_old: bool) -> None:
    """Install the nodes, and deploy the shop, its staging app, a second team's blog and a third team's project.

    `is_old` omits what release 0.3.0 lacks: the recovery kit and the shared variable. A single node gets one job of
    each type, and no databases for staging.
    """
    install_nodes(operator)
    site, node = operator.site, operator.node
    web_count = min(2, site.servers.count)
    if not is_old:
        set_up_kit(operator)
    ca_options = f"--directory {site.ca.directory_url} --ca-file acme-ca.pem --resolver {site.dns.address}"
    operator.run(f"hostd acme enable --email ops@example.test --accept-terms {ca_options}", node)
    operator.run(f"flynn alert add chat {site.webhook_url}", node)
    operator.repository.commit()
    commit_all(shutil.copytree(ROOT / "examples/nodejs", operator.home("blog") / "app"))
    if operator.has_project:
        operator.project.commit()
    for team in (*APPS, PROJECT) if operator.has_project else APPS:
        operator.run(f"flynn team create {team}", node)
        token = operator.run(f"flynn token create {team} --role admin --team {team} --secrets 2>/dev/null", node)
        operator.tokens[team] = token.output.strip()
    connect_teams(operator, operator.run("hostd bootstrap", node).output)
    operator.run("flynn create staging --remote staging")
    for team, apps in (("shop", ("shop", "staging")), ("blog", ("blog",))):
        operator.run(f"flynn create {team}", team)
        _add_ssh_key(operator, team, apps)
    if not is_old:
        share_variable(operator)
    with operator.threads() as threads:
        blog = threads.submit(operator.run, f"git push flynn main && flynn scale web={web_count}", "blog")
        project = threads.submit(_deploy_project, operator)
        _deploy_shop(operator, web_count)
        blog.result()
        project.result()
    for client in (operator.visitor.shop, operator.visitor.blog):
        wait_until(f"{client.host} has its certificate", partial(client.get, "/"), 180)


def _deploy_project(operator: ClusterOperator) -> None:
    """Deploy it from its directory. Then connect its repository, and add a git remote for each of its apps."""
    if not operator.has_project:
        return
    operator.run("VENUE=Arena flynn compose up -y", PROJECT)
    line = f"flynn -a {PROJECT_APP} source set {operator.site.forge.url} --token-stdin --no-deploy"
    connected = operator.run(line, operator.node, forge.TOKEN)  # A team's token may not do this.
    fields = dict(re.findall(r"^(\w+): +(\S+)", connected.output, re.MULTILINE))
    operator.project_hook_url = fields["URL"]
    operator.project_hook_secret = fields["Secret"]
    for app in PROJECT_APPS:
        operator.run(f"flynn -a {app} remote add {app}", PROJECT)
    _add_ssh_key(operator, PROJECT, PROJECT_APPS)
    wait_until("the project has its certificate", operator.visitor.read_project_versions, 180)


def _add_ssh_key(operator: ClusterOperator, team: str, apps: Sequence[str]) -> None:
    operator.run("ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519", team)
    scope = " ".join(f"-a {app}" for app in apps)
    operator.run(f"flynn key add {scope} -", operator.node, (operator.home(team) / ".ssh/id_ed25519.pub").read_text())


def _deploy_shop(operator: ClusterOperator, web_count: int) -> None:
    for app in ("shop", "staging") if operator.site.servers.count > 1 else ("shop",):
        operator.run(f"flynn -a {app} resource add postgres && flynn -a {app} resource add redis")
        line = f"flynn -a {app} env set SECRET_KEY=$KEY ALLOWED_HOSTS=.{DOMAIN}"
        operator.run(line, KEY=secrets.token_hex(32))
    operator.run("git push flynn main")
    operator.run(f"flynn scale web={web_count} worker=1")
    operator.run("flynn cron add report '* * * * *' -- python manage.py report_sales")
    # The kit soon drops most of its versions, but keeps the one after each deploy. The setup therefore ends with a
    # deploy, so that a restore to its end also has the counts and the schedule.
    operator.run("flynn volume add uploads:/data --type web --size 1G")
