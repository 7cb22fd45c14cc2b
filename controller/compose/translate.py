"""Translate a compose project to app configurations. The translation is pure.

Each service becomes an app. A volume or a domain belongs to one app, so services that share one form a *group*. They
become the process types of one app, which is named after the group's *main service*.
"""

from __future__ import annotations

import difflib
import posixpath
import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import PurePosixPath

from msgspec.structs import replace

from controller.compose import isolation, names, network, publishing, routes
from controller.compose.databases import replace_databases
from controller.compose.keys import check_keys
from controller.compose.mount_selection import select_mounts
from controller.compose.mounts import display_path, image_volumes, translate_mounts
from controller.compose.types import (
    ComposeBuild,
    ComposeProject,
    ComposeService,
    DeployedApp,
    ProjectState,
    ProjectTranslation,
    Remarks,
    ServiceStep,
)
from controller.model.app_config import SIZE_UNITS, AppConfig, ProcessConfig, ResourceConfig, SourceConfig
from controller.model.apps import Link, ProcessNetworks
from controller.model.compose import ServiceAddresses
from controller.model.names import is_web, service_name
from controller.model.releases import RELEASE_PROCESS
from controller.model.routes import NewRoute
from hostd.types.images import ImageDefaults
from hostd.types.jobs import SecretFile
from hostd.types.limits import MIB, Resources
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount

RUN_ONCE_LABEL = "flynn.run-once"
_KNOWN_LABELS = routes.LABELS | {RUN_ONCE_LABEL}
_JAVA_HEAP = re.compile(r"-Xm[sx](\d{1,15})([kmgKMG]?)\b")
_HEAP_VARIABLE = re.compile(r"(JVM_)?MAX(IMUM)?_MEMORY|.*HEAP_?SIZE")
_NODE_HEAP_MIB = re.compile(r"--max[-_]old[-_]space[-_]size=(\d{1,9})")
_MIGRATION = re.compile(r"\bmigrate\b|\bdb:\w*prepare\b")
_TASK_NAME = re.compile(r"(.*[-_])?(init|setup|migrat(e|or|ions?)|seed|bootstrap|configurator|create\w*)([-_].*)?")


def translate_project(
    project: ComposeProject,
    state: ProjectState,
    kept_images: Collection[str] = (),
    resource_services: Collection[str] = (),
    unprivileged_services: Collection[str] = (),
    published: Sequence[str] = (),
) -> ProjectTranslation:
    """Translate a project. `ComposeRequest` describes the lists of services.

    Problems are not raised but collected in the result's remarks, so that the user sees all of them at once.
    """
    return _ProjectTranslator(
        project, state, kept_images, resource_services, unprivileged_services, published
    ).translate()


class _ProjectTranslator:
    """The intermediate results of one translation. Each dict is keyed by service name."""

    def __init__(
        self,
        project: ComposeProject,
        state: ProjectState,
        kept_images: Collection[str],
        resource_services: Collection[str],
        unprivileged_services: Collection[str],
        published: Sequence[str],
    ) -> None:
        self._state, self._remarks = state, Remarks()
        self._unprivileged_services = unprivileged_services
        for name in {*kept_images, *resource_services, *unprivileged_services} - project.services.keys():
            self._remarks.refuse(name, "an option names this service, but the file does not; correct the option")
        project = select_mounts(project, state, unprivileged_services, self._remarks)
        project = isolation.without_internal_ports(project, self._remarks)
        project = routes.with_private_databases(project, self._remarks)
        self._labeled_endpoints = {name: network.http_endpoints(item) for name, item in project.services.items()}
        project = publishing.with_requested_routes(project, state, published, self._remarks)
        self._project, self._databases = replace_databases(
            project, state, kept_images, resource_services, self._remarks
        )
        replaced = {database.service for database in self._databases}
        self._services = {name: item for name, item in self._project.services.items() if name not in replaced}
        self._mounts = {name: translate_mounts(project, name, self._remarks) for name in self._services}
        self._groups = {self._main_service(group): group for group in self._find_groups()}
        self._main = {name: main for main, group in self._groups.items() for name in group}
        self._app_code = {main: self._code(self._code_service(main)) for main in self._groups}
        self._ports = {name: self._named_ports(name) for name in self._services}
        self._routes = {main: self._declared_routes(main) for main in self._groups}

    def translate(self) -> ProjectTranslation:
        replaced = [database.service for database in self._databases]
        check_keys(self._project, replaced, self._remarks, self._unprivileged_services)
        if not self._services:
            self._remarks.refuse(self._project.name, "the file has no active service; add one, or pass --profile")
        for name in self._services:
            self._check_service(name)
            self._note_differences(name)
        for main in self._groups:
            self._check_group(main)
        for main in self._state.apps.keys() - self._groups.keys():
            command = f"flynn -a {self._app(main).config.name} delete"
            self._remarks.leftovers[f"its app is no longer in the plan, and is kept; `{command}` removes it"] = {main}
        order = self._start_order()
        apps = {main: self._config(main) for main in order if main in self._groups}
        keys = {main: frozenset(map(routes.route_key, filter(routes.is_named, self._routes[main]))) for main in apps}
        for main in apps:
            routes.check_protection(main, self._app(main).config, apps[main], self._remarks)
            self._note_group(apps[main], [name for name in order if self._main[name] == main])
        return ProjectTranslation(
            apps,
            tuple(map(self._step, order)),
            self._remarks,
            route_keys=keys,
            networks={main: self._networks(main) for main in apps},
            process_code={main: self._process_code(main) for main in apps},
            proposal=self._proposal(),
            services=tuple(item for name in self._services for item in self._addresses(name)),
        )

    def _addresses(self, name: str) -> list[ServiceAddresses]:
        """Describe each public HTTP port of a service, or else the port that could become public."""
        by_port: dict[int, list[str]] = {}
        for port, host, path in routes.public_endpoints(self._services[name]):
            by_port.setdefault(port, []).append(self._domain(name, host) + path.rstrip("/"))
        if not by_port and not self._runs_once(name):
            by_port[publishing.publishable_port(self._project, name)] = []
        return [
            ServiceAddresses(service=name, port=port, default_address=self._domain(name), addresses=tuple(addresses))
            for port, addresses in by_port.items()
            if port
        ]

    def _proposal(self) -> tuple[str, ...]:
        if self._state.apps or any(map(self._domains, self._services)):
            return ()
        return publishing.propose_entry(self._project, [name for name in self._services if not self._runs_once(name)])

    def _step(self, name: str) -> ServiceStep:
        has_restart_policy = self._services[name].restart not in ("", "no")
        return ServiceStep(name, self._main[name], self._type(name), self._runs_once(name), has_restart_policy)

    # Groups and names

    def _volume_names(self, group: Sequence[str]) -> set[str]:
        return {mount.name for name in group for mount in self._mounts[name] if isinstance(mount, VolumeMount)}

    def _domain(self, name: str, host: str = "") -> str:
        return routes.domain_of(self._project, name, host, self._state.domain)

    def _domains(self, name: str) -> set[str]:
        return {self._domain(name, endpoint.host) for endpoint in routes.public_endpoints(self._services[name])}

    def _claimed_domains(self, name: str) -> set[str]:
        """Return the domains that join services in one app.

        A team's apps can share a domain by path, so one from `--publish` or a proxy's labels joins nothing. The
        project's own names and the domains in `flynn.routes` still do, because deployed projects depend on that.
        """
        endpoints = routes.public_endpoints(self._services[name])
        hosts = [item.host for item in endpoints if "." not in item.host or item in self._labeled_endpoints[name]]
        return {self._domain(name, host) for host in ("", *hosts)}

    def _find_groups(self) -> list[list[str]]:
        claims = {
            name: {*self._claimed_domains(name), *self._volume_names([name]), *self._app(name).volumes}
            for name in self._services
        }
        groups: list[list[str]] = []
        for name in self._services:
            sharing = [group for group in groups if any(claims[name] & claims[member] for member in group)]
            merged = sorted([name, *(member for group in sharing for member in group)])
            groups = [*(group for group in groups if group not in sharing), merged]
        return groups

    def _main_service(self, group: Sequence[str]) -> str:
        def rank(name: str) -> tuple[bool, ...]:
            service, has_data = self._services[name], bool(self._app(name).volumes & self._volume_names(group))
            is_server = bool(network.http_port(service))
            is_deployed, has_own_url = name in self._state.apps, self._domain(name) in self._domains(name)
            return has_data, is_deployed, has_own_url, is_server, not self._runs_once(name), not service.command

        return max(group, key=rank)

    def _app(self, main: str) -> DeployedApp:
        """Return the existing app of a main service, or an empty one with the name to create."""
        name = names.host_label(self._project.name, main)
        return self._state.apps.get(main) or DeployedApp(AppConfig(name=name))

    def _web_port(self, name: str) -> int:
        """Return the service's HTTP port if it is the first of its app, otherwise 0."""
        candidates = (self._main[name], *self._groups[self._main[name]])
        first = next((other for other in candidates if network.http_port(self._services[other])), "")
        return network.http_port(self._services[name]) if name == first else 0

    def _type(self, name: str) -> str:
        label = names.to_label(name, 24)
        label = f"{label}-service" if is_web(label) or label == RELEASE_PROCESS else label
        return "web" if self._web_port(name) and label not in self._app(self._main[name]).config.processes else label

    def _check_group(self, main: str) -> None:
        group, current = self._groups[main], self._app(main).config
        if main not in self._state.apps and current.name in self._state.app_names:
            self._remarks.refuse(main, f"the app {current.name} exists and is not this service's; pass another -p NAME")
        app_names = [self._app(other).config.name for other in self._groups]
        types = set(map(self._type, group))
        if app_names.count(current.name) > 1 or min(len(types), len(set(map(self._domain, group)))) < len(group):
            self._remarks.refuse(main, "two service names differ only in case or punctuation; rename one")
        for name in sorted(self._state.apps.keys() & set(group) - {main}):
            if self._app(name).volumes or any(self._domain(name) in self._domains(other) for other in group):
                problem = f"now shares a volume or a domain with {main}, but has data or a domain in its own app"
                advice = f"undo that, or copy any data with `flynn cp` and delete {self._app(name).config.name}"
                self._remarks.refuse(name, f"{problem}; {advice}")
        for volume in sorted(self._volume_names(group)):
            owners = [other for other, app in self._state.apps.items() if volume in app.volumes]
            if owners and main not in owners:
                problem = f"the data of {volume} is in the app of the service {owners[0]}, and cannot move"
                self._remarks.refuse(main, f"volumes: {problem}; keep that service's name, or rename the volume")
        # A rollout runs a removed type beside a new one, and both would write to the volume.
        stateful_types = {type for type, process in current.processes.items() if process.count and process.volumes}
        if stateful_types - types and types - current.processes.keys():
            advice = "run `flynn compose down` first"
            if "web" in stateful_types - types and routes.has_database_image(self._services[main]):
                label = f"{routes.PUBLIC_DATABASE_LABEL}=true"
                advice = f"to keep the database's URL, add the label {label}; to make it private, {advice}"
            self._remarks.refuse(main, f"a process type with a volume is renamed; {advice}")

    # Order

    def _runs_once(self, name: str) -> bool:
        service = self._services[name]
        if RUN_ONCE_LABEL in service.labels:
            return service.labels[RUN_ONCE_LABEL] == "true"
        conditions = [other.depends_on[name].condition for other in self._services.values() if name in other.depends_on]
        has_ports = service.ports or service.expose or network.http_endpoints(service)
        is_server = service.restart in ("always", "unless-stopped") or has_ports
        is_task = _TASK_NAME.fullmatch(name) and not is_server and "service_healthy" not in conditions
        return "service_completed_successfully" in conditions or bool(is_task)

    def _start_order(self) -> list[str]:
        """Sort by `depends_on`, in which Compose allows no cycle.

        Docker starts the other services concurrently and lets them retry. Here each must start at its first attempt, so
        servers come before the services that name them, and databases and tasks come early.
        """
        pending, order = set(self._services), []
        named = {name: {other for other in pending if names.mentions(self._project, name, other)} for name in pending}
        servers = {name: {key for key in named[name] if names.addresses(self._project, name, key)} for name in pending}
        for task in filter(self._runs_once, pending):  # Its command may name the program that it prepares.
            named[task] = {other for other in named[task] if self._code(other) != self._code(task)}

        def rank(name: str) -> tuple[bool, bool, int, int, bool, bool, bool, bool, str]:
            service = self._services[name]
            is_blocked, is_database = (
                bool(pending & service.depends_on.keys()),
                service.repository in network.DATABASE_PORTS,
            )
            return (
                is_blocked,
                not is_database,
                len(servers[name] & pending),
                len(named[name] & pending),
                not self._runs_once(name),
                not _MIGRATION.search(" ".join(service.command or ())) or self._runs_once(name),  # Workers need tables.
                self._has_own_image(name),  # The first image to mount a volume fills it.
                bool(service.ports or network.http_endpoints(service)),
                name,
            )

        while pending:
            order.append(min(pending, key=rank))
            pending.remove(order[-1])
            if later := ", ".join(sorted(servers[order[-1]] & pending)):
                advice = "services start one at a time, and depends_on changes the order"
                self._remarks.note(order[-1], f"has the address of {later}, but must be ready first; {advice}")
        return order

    # Apps

    def _code(self, name: str) -> ComposeBuild | str:
        """Return a service's build, that of the service that builds its image, or else its image."""
        service = self._services[name]
        build = self._project.build_of(name)
        if build is None:
            return service.image
        dockerfile = str(PurePosixPath(build.context, build.dockerfile))
        relative_path = posixpath.relpath(dockerfile, build.context)
        context = posixpath.normpath(build.context)
        if not context.startswith("/"):
            problem = "the context is not a local directory"
        elif build.dockerfile_inline:
            return replace(build, context=context)
        elif self._project.paths[dockerfile].kind != "file":
            problem = f"{display_path(self._project, dockerfile)} does not exist"
        elif not relative_path.startswith("../"):
            return replace(build, context=context, dockerfile=relative_path)
        elif text := self._project.dockerfile_text(build):  # The upload of the context does not contain it.
            return replace(build, context=context, dockerfile=relative_path, dockerfile_inline=text)
        else:
            problem = f"{display_path(self._project, dockerfile)} is empty, or was not sent by an older client"
        if service.image:
            self._remarks.note(name, f"build is ignored and the image is pulled: {problem}")
        else:
            advice = "name a local directory that contains the Dockerfile, or set `image`"
            self._remarks.refuse(name, f"build: {problem}; {advice}")
        return service.image

    def _code_service(self, main: str) -> str:
        """Return the service whose image is the app's own. It has the build cache, and runs `flynn run` and cron."""

        def rank(name: str) -> tuple[bool, ...]:
            is_proxy = re.search("nginx|caddy|httpd|proxy", f"{name} {self._services[name].repository}")
            return isinstance(self._code(name), ComposeBuild), not is_proxy, name == main, not self._runs_once(name)

        return max(self._groups[main], key=rank)

    def _has_own_image(self, name: str) -> bool:
        return self._code(name) != self._app_code[self._main[name]]

    def _process_code(self, main: str) -> dict[str, AppConfig]:
        codes = {self._type(name): self._code(name) for name in self._groups[main] if self._has_own_image(name)}
        return {
            type: AppConfig(source=_source(code), env={} if isinstance(code, str) else {**code.variables})
            for type, code in codes.items()
        }

    def _image(self, name: str) -> ImageDefaults:
        """Return the settings of the image that was last fetched for a service."""
        app = self._app(self._main[name])
        is_unknown = self._has_own_image(name) and self._type(name) not in app.config.processes
        return app.process_images.get(self._type(name), ImageDefaults() if is_unknown else app.image)

    def _config(self, main: str) -> AppConfig:
        group, code = self._groups[main], self._app_code[main]
        envs = [self._services[name].env for name in group]
        env: dict[str, str | None] = dict(item for item in envs[0].items() if all(item in e.items() for e in envs))
        if isinstance(code, ComposeBuild):
            env |= code.variables
        timeouts_s = [port.check.effective_start_timeout_s for name in group for port in self._ports[name]]
        return AppConfig(
            name=self._app(main).config.name,
            source=_source(code) if code else None,
            env=env,
            processes={self._type(name): self._process(name, env) for name in group},
            resources=self._resources(main),
            routes=routes.merge_routes(
                self._app(main), self._routes[main], {self._type(name): self._ports[name] for name in group}
            ),
            links=self._links(main),
            deploy_timeout_s=max([network.START_TIMEOUT_S, *timeouts_s]),
        )

    def _resources(self, main: str) -> dict[str, ResourceConfig]:
        """Return an app's resources. It keeps those that it has, even if another client has a different copy."""
        current = self._app(main).config.resources
        return {
            item.variable: replace(item.resource, name=current.get(item.variable, item.resource).name)
            for item in self._databases
            if item.clients.intersection(self._groups[main])
        }

    def _process(self, name: str, app_env: dict[str, str | None]) -> ProcessConfig:
        service = self._services[name]
        volumes = tuple(mount for mount in self._mounts[name] if isinstance(mount, VolumeMount))
        if service.count <= 1 and not self._runs_once(name):  # Replicas must not share what Docker keeps apart.
            volumes += tuple(image_volumes(name, self._image(name), volumes))
        return ProcessConfig(
            count=0 if self._runs_once(name) else service.count,
            command=service.command or (),
            entrypoint=service.entrypoint,
            user="0:0" if service.user == "0" else service.user or "0",  # A plain 0 selects the image's user.
            working_dir=service.working_dir,
            # A container keeps its host name when it restarts. RabbitMQ, for example, stores its data under that name.
            hostname=service.hostname or (names.to_label(name, 63) if volumes and service.count <= 1 else ""),
            env={key: value for key, value in service.env.items() if app_env.get(key) != value},
            limits=_limits(service),
            ports=self._ports[name],
            volumes=volumes,
            files=tuple(mount for mount in self._mounts[name] if isinstance(mount, SecretFile)),
            stop_grace_s=network.duration_s(service.stop_grace_period),
            stop_signal=service.stop_signal,
            # Docker stops a container before it starts the next, and a database relies on that.
            is_singleton=service.count <= 1 and any(not volume.is_read_only for volume in volumes),
        )

    def _named_ports(self, name: str) -> tuple[Port, ...]:
        if self._runs_once(name):
            return ()
        app = self._app(self._main[name])
        ports: list[Port] = []
        for port in network.service_ports(self._project, name, self._image(name).exposed_ports, self._remarks):
            is_web_port = not ports and self._web_port(name)
            label = names.to_label(f"{name}-{port.target}-{port.protocol}".removesuffix("-tcp"), 21)
            ports.append(replace(port, service=service_name(app.config.name, "web" if is_web_port else label)))
        return tuple(ports)

    def _declared_routes(self, main: str) -> list[NewRoute]:
        group, declared = self._groups[main], list[NewRoute]()
        has_label = any(network.ROUTES_LABEL in self._services[name].labels for name in group)
        for name in (name for name in group if self._ports[name]):
            services = {port.target: port.service for port in self._ports[name] if port.protocol == "tcp"}
            for port, host, path in routes.public_endpoints(self._services[name]):
                domain = self._domain(name, host)
                is_default = domain == self._domain(main) or (self._web_port(name) and not has_label)
                new = NewRoute(domain="" if is_default else domain, path=path, service=services.get(port, ""))
                if any(routes.route_key(other) == routes.route_key(new) and other != new for other in declared):
                    advice = f"give port {port} another name or path, such as {port}=NAME"
                    self._remarks.refuse(name, f"labels: {domain}{path} leads to several ports; {advice}")
                declared.append(new)
            declared += routes.port_routes(name, self._services[name], self._ports[name], self._remarks)
        return declared

    def _networks(self, main: str) -> dict[str, ProcessNetworks]:
        group = self._groups[main] if isolation.declares_networks(self._project) else []
        databases = [item for item in self._databases if item.clients.intersection(group)]
        return {
            self._type(name): isolation.service_networks(self._project, name, databases, self._remarks)
            for name in group
        }

    def _links(self, main: str) -> tuple[Link, ...]:
        links: dict[tuple[str, int], Link] = {}
        for client in self._groups[main]:
            for link in self._client_links(client):
                if links.setdefault((link.hostname, link.port), link) != link:
                    self._remarks.note(client, f"{link.hostname} names several services, and reaches only the first")
        return tuple(links.values())

    def _client_links(self, client: str) -> Iterator[Link]:
        for database in self._databases:
            for hostname in (
                names.hostnames(self._project, database.service, client) if client in database.clients else ()
            ):
                yield Link(hostname=hostname, port=database.port, variable=database.variable)
        for server, ports in self._ports.items():
            for hostname in names.hostnames(self._project, server, client):
                for port in ports:
                    if port.protocol == "tcp" and port.target:
                        yield Link(hostname=hostname, port=port.target, service=port.service)

    # Remarks

    def _check_service(self, name: str) -> None:
        service = self._services[name]
        routes.check_labels(name, service, self._remarks)
        for label in sorted(service.labels.keys() - _KNOWN_LABELS):
            if label.startswith("flynn."):
                [nearest] = difflib.get_close_matches(label, _KNOWN_LABELS, n=1, cutoff=0)
                self._remarks.refuse(name, f"labels: {label!r} is unknown; did you mean {nearest}?")
        if service.labels.get(RUN_ONCE_LABEL, "true") not in ("true", "false"):
            self._remarks.refuse(name, f"labels: {RUN_ONCE_LABEL} must be true or false")

    def _note_group(self, config: AppConfig, members: Sequence[str]) -> None:
        """Describe the effects of sharing an app. `members` are in start order."""
        note, app = self._remarks.note, self._app(self._main[members[0]])
        for name in members if len(members) > 1 else ():
            note(name, f"share a volume or a domain, so they run in the app {config.name} and restart together")
            for item in self._databases:
                if item.variable in config.resources and name not in item.clients:
                    note(name, f"also gets the credentials of {item.service} in {item.variable}, because its app does")
            if self._has_own_image(name) and isinstance(self._code(name), ComposeBuild):
                note(name, f"is built without a cache, because {config.name} has another build")
        for volume in sorted(self._volume_names(members) - app.volumes):
            first, *others = (name for name in members if volume in self._volume_names([name]))
            if any(self._code(name) != self._code(first) for name in others):
                note(first, f"starts first, so its image gives {volume} its first files and its owner; no other does")

    def _note_differences(self, name: str) -> None:
        service, note = self._services[name], self._remarks.note
        if service.labels.keys() - _KNOWN_LABELS:
            note(name, "labels are ignored, apart from the hosts, paths and ports in those for Traefik or Caddy")
        heap_mib, limit_mib = _heap_bytes(service) // MIB, _limits(service).memory_bytes // MIB
        if heap_mib >= limit_mib > 0:
            problem = f"its heap may grow to {heap_mib} MiB, but it is killed at {limit_mib} MiB"
            note(name, f"warning: {problem}; set `mem_limit: {heap_mib * 3 // 2}m`, or a smaller heap")
        elif not (service.mem_limit or service.deploy.resources.limits.memory):
            note(name, f"memory is limited to {Resources().memory_bytes // MIB} MiB; mem_limit changes that")
        if self._runs_once(name):
            note(name, f"runs once after each change, without ports; the label {RUN_ONCE_LABEL}=false keeps it running")
            return
        if service.restart not in ("", "always", "unless-stopped"):
            note(name, f"restarts whenever it exits; the label {RUN_ONCE_LABEL}=true makes it a task")
        if (http_port := network.http_port(service)) and routes.LABELS.isdisjoint(service.labels):
            note(name, f"port {http_port} is assumed to be HTTP; the label {network.HTTP_PORT_LABEL} changes that")
        if http_port and service.env.get("PORT") not in (None, str(http_port)):
            note(name, f"its PORT is not {http_port}, which gets the requests; {network.ROUTES_LABEL} selects another")
        if len(self._services) > 1 and not http_port and service.repository not in network.DATABASE_PORTS:
            note(name, "is reachable only on the ports in this plan and those of its image; list any others in expose")
        if not http_port and service.repository not in network.DATABASE_PORTS:
            for port in (port for port in self._ports[name] if port.check.kind == "tcp"):
                note(
                    name, f"the deploy fails unless it listens on port {port.target}; a healthcheck replaces that test"
                )
        is_public = self._domains(name) or any(map(network.is_public, service.ports))
        if not is_public and not isolation.declares_networks(self._project):
            note(name, "is not public, but the team's other apps can connect to it, unless the file declares networks")
        if not any(other.ports or network.http_endpoints(other) for other in self._services.values()):
            note(name, "has no URL, because the file publishes no ports; `flynn compose up --publish` gives it one")
        published = "|".join(
            re.escape(port.published) for other in self._services.values() for port in other.ports if port.published
        )
        local_url = re.compile(rf"https?://(localhost|127\.0\.0\.1)(:({published}))?(/.*)?")
        if keys := [key for key, value in service.env.items() if local_url.fullmatch(value)]:
            note(name, f"localhost in {', '.join(keys)} may need to be the app's URL")


def _heap_bytes(service: ComposeService) -> int:
    """Return the largest heap that a service's variables or command give to Java or Node.js, or 0."""
    text = " ".join((*service.env.values(), *(service.entrypoint or ()), *(service.command or ())))
    text += "".join(f" -Xmx{value}" for key, value in service.env.items() if _HEAP_VARIABLE.fullmatch(key))
    sizes = [int(number) * SIZE_UNITS.get(unit.upper(), 1) for number, unit in _JAVA_HEAP.findall(text)]
    return max([0, *sizes, *(int(number) * MIB for number in _NODE_HEAP_MIB.findall(text))])


def _source(code: ComposeBuild | str) -> SourceConfig:
    return SourceConfig(image=code) if isinstance(code, str) else SourceConfig(directory=code.context)


def _limits(service: ComposeService) -> Resources:
    limits, open_files = service.deploy.resources.limits, service.ulimits.nofile
    values = {
        "memory_bytes": service.mem_limit or limits.memory,
        "shm_bytes": service.shm_size,
        "cpu_quota_millicores": round((service.cpus or limits.cpus) * 1000),
        "cpu_weight": service.cpu_shares,
        "pids_max": service.pids_limit or limits.pids,
        "open_files_max": min(open_files if isinstance(open_files, int) else open_files.get("hard", 0), 1_000_000),
    }
    return replace(Resources(), **{name: value for name, value in values.items() if value > 0})
