"""An app for each `web` process that a buildpack chooses. None has a Procfile."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from tests.buildpack.servers import contract, probes
from tests.buildpack.servers.contract import FILE_CHECKS, PAGE_CHECKS, PROBE_CHECKS, ContractCheck

APP_CHECKS = (*PAGE_CHECKS, *PROBE_CHECKS)
ALL_CHECKS = (*APP_CHECKS, *FILE_CHECKS)

OWN_PROGRAMS = {
    *("go", "rust", "java", "dockerfile", "python"),
    *("NestJS", "Angular", "AdonisJS", "Qwik"),
}
"""For these, hostd starts a program or an entry file of the app, which creates and configures its own server.

"python" is a script of NiceGUI. Those that run on Node.js get the header limit that the entry "node" checks.
"""
SAME_SERVER = {"Analog": "Nitro", "Remix": "React Router", "Nuxt 2": "node"}
"""Frameworks whose server is that of another entry, or for the discontinued Nuxt 2, a thin layer on it."""


@dataclass(frozen=True)
class DefaultServer:
    """An app that gets `command` as its `web` process.

    `limits` are the checks that fail because the server has no setting that we could change. docs/builds.md lists them.
    """

    command: str
    files: Mapping[str, str]
    checks: Sequence[ContractCheck] = APP_CHECKS
    limits: Sequence[ContractCheck] = ()
    variables: Mapping[str, str] = field(default_factory=dict)


def _static_files(parent: str) -> dict[str, str]:
    return {f"{parent}static/{name}": text for name, text in contract.FILES.items()}


def _asgi_app(requirement: str) -> dict[str, str]:
    return {"requirements.txt": requirement, "probe.py": probes.ASGI, "asgi.py": "from probe import application"}


def _rack_app(*gems: str) -> dict[str, str]:
    """The gems are Debian's, because the tests do not reach rubygems.org."""
    return {
        "Gemfile": "".join(f'gem "{gem}"\n' for gem in gems),
        "Aptfile": "".join("puma\n" if gem == "puma" else f"ruby-{gem}\n" for gem in gems),
        "probe.rb": probes.RACK,
        "config.ru": 'require_relative "probe"\nrun PROBE',
    }


def _node_app(build: str, packages: str, files: Mapping[str, str], public: str = "public/") -> dict[str, str]:
    dependencies = dict(package.rsplit("@", 1) for package in packages.split())
    manifest = {"type": "module", "scripts": {"build": build}, "dependencies": dependencies}
    return {"package.json": json.dumps(manifest), "probe.mjs": probes.FETCH_HANDLER, **_static_files(public), **files}


_DJANGO_APP = {
    "requirements.txt": "django\ngunicorn",
    "manage.py": "import os, django.core.management as m\n"
    "os.environ['DJANGO_SETTINGS_MODULE'] = 'shop.settings'; m.execute_from_command_line()",
    "shop/settings.py": "INSTALLED_APPS = ['django.contrib.staticfiles']; STATIC_URL = '/static/'\n"
    "STATIC_ROOT = 'collected'; STATICFILES_DIRS = ['static']",
    "shop/wsgi.py": "import os; os.environ['DJANGO_SETTINGS_MODULE'] = 'shop.settings'\n" + probes.WSGI,
    **_static_files(""),
}
_FLASK_APP = {
    "requirements.txt": "flask",
    "app.py": probes.WSGI + "from flask import Flask\napp = Flask(__name__)\napp.wsgi_app = application",
}
_RAILS_APP = {
    **_rack_app("puma", "railties"),
    "bin/rails": '#!/usr/bin/env ruby\nAPP_PATH = File.expand_path("../config/application", __dir__)\n'
    'require "bundler/setup"\nrequire "rails/commands"',
    "config/application.rb": 'require "rails"\nrequire "action_controller/railtie"\nrequire_relative "../probe"\n'
    "class Site < Rails::Application\n  config.eager_load = true\n  config.load_defaults Rails.version.to_f\n"
    '  routes.append { mount PROBE, at: "/" }\nend',
    "config.ru": 'require_relative "config/application"\nrun Site.initialize!',
    **_static_files("public/"),
}
_NODE_APP = {
    "package.json": '{"type": "module"}',
    "probe.mjs": probes.FETCH_HANDLER,
    "server.js": probes.NODE_SERVER,
}
_BUN_APP = {
    "package.json": '{"packageManager": "bun@1.5.0", "module": "index.ts"}',
    "probe.mjs": probes.FETCH_HANDLER,
    "index.ts": 'import { probe } from "./probe.mjs";\nexport default { fetch: (request) => probe(request) };',
}
_SVELTEKIT_APP = _node_app(
    "vite build",
    "@sveltejs/kit@3.7.1 @sveltejs/adapter-node@6.0.7 @sveltejs/vite-plugin-svelte@7.5.0 svelte@5.66.0 vite@8.4.6",
    {
        "vite.config.js": 'import { sveltekit } from "@sveltejs/kit/vite";\n'
        'import node from "@sveltejs/adapter-node";\n'
        "export default { plugins: [sveltekit({ adapter: node() })] };",
        "src/app.html": "%sveltekit.head%%sveltekit.body%",
        "src/routes/[...path]/+server.js": 'import { probe } from "../../../probe.mjs";\n'
        "export const fallback = (event) => probe(event.request, event.getClientAddress());",
    },
    public="static/",
)
_NITRO_APP = _node_app(
    "nitro build",
    "nitropack@2.14.0",
    {
        "routes/[...].js": 'import { probe } from "../probe.mjs";\n'
        "export default defineEventHandler((event) => probe(toWebRequest(event)));",
        "routes/index.js": 'export { default } from "./[...].js";',
    },
)
_ASTRO_APP = _node_app(
    "astro build",
    "astro@7.5.8 @astrojs/node@11.2.3",
    {
        "astro.config.mjs": 'import node from "@astrojs/node";\n'
        'export default { output: "server", adapter: node({ mode: "standalone" }) };',
        "src/pages/[...path].js": 'import { probe } from "../../probe.mjs";\n'
        "export const ALL = (context) => probe(context.request, context.clientAddress);",
    },
)
_REACT_ROUTER_APP = _node_app(
    "react-router build",
    "react-router@8.5.5 @react-router/dev@8.5.5 @react-router/node@8.5.5 @react-router/serve@8.5.5 "
    "isbot@5.2.11 react@19.3.1 react-dom@19.3.1 vite@8.4.6",
    {
        "vite.config.js": 'import { reactRouter } from "@react-router/dev/vite";\n'
        "export default { plugins: [reactRouter()] };",
        "app/root.jsx": "export default () => null;",
        "app/routes.js": 'export default [{ path: "*", file: "probe.js" }, '
        '{ path: "/", id: "top", file: "probe.js" }];',
        "app/probe.js": 'import { probe } from "../probe.mjs";\n'
        "export const loader = ({ request }) => probe(request);\nexport const action = loader;",
    },
)
_TANSTACK_APP = _node_app(
    "vite build",
    "@tanstack/react-start@1.171.0 @tanstack/react-router@1.172.2 react@19.3.1 react-dom@19.3.1 vite@8.4.6",
    {
        "vite.config.js": 'import { tanstackStart } from "@tanstack/react-start/plugin/vite";\n'
        "export default { plugins: [tanstackStart()] };",
        "src/routes/__root.tsx": 'import { createRootRoute } from "@tanstack/react-router";\n'
        "export const Route = createRootRoute();",
        "src/router.ts": 'import { createRouter } from "@tanstack/react-router";\n'
        'import { routeTree } from "./routeTree.gen";\nexport const getRouter = () => createRouter({ routeTree });',
        "src/server.ts": 'import { probe } from "../probe.mjs";\n'
        "export default { fetch: (request) => probe(request) };",
    },
)
_NEXT_APP = _node_app(
    "next build",
    "next@16.5.3 react@19.3.1 react-dom@19.3.1",
    {
        "app/[[...path]]/route.js": 'import { probe } from "../../probe.mjs";\n'
        "export const GET = (request) => probe(request);\nexport const POST = GET;",
    },
)
_GUNICORN_LIMITS = (contract.address, contract.underscore_in_header)
_DAPHNE_LIMITS = (contract.large_cookie, contract.large_cookie_in_pieces, contract.underscore_in_header)

SERVERS = {
    "static": DefaultServer(
        "exec .hostd/static/serve", {"index.html": "", **_static_files("")}, (*PAGE_CHECKS, *FILE_CHECKS)
    ),
    "php": DefaultServer(
        "exec .hostd/php/serve",
        {"composer.json": "{}", "public/index.php": probes.PHP, **_static_files("public/")},
        ALL_CHECKS,
    ),
    "php-from-conda": DefaultServer(
        "exec .hostd/php/serve", {"composer.json": '{"require": {"php": "^8.5"}}', "public/index.php": probes.PHP}
    ),
    "gunicorn": DefaultServer("gunicorn hostd_wsgi", _DJANGO_APP, ALL_CHECKS, _GUNICORN_LIMITS),
    "gunicorn-with-threads": DefaultServer("gunicorn --threads 8", _FLASK_APP, limits=_GUNICORN_LIMITS),
    "uvicorn": DefaultServer("uvicorn", _asgi_app("uvicorn")),
    "uvicorn-with-httptools": DefaultServer("uvicorn", _asgi_app("uvicorn[standard]")),
    "daphne": DefaultServer("daphne", _asgi_app("daphne"), limits=_DAPHNE_LIMITS),
    "hypercorn": DefaultServer("hypercorn", _asgi_app("hypercorn"), limits=[contract.address, contract.scheme]),
    "streamlit": DefaultServer(
        "streamlit run",
        {"requirements.txt": "streamlit", "app.py": "import streamlit"},
        PAGE_CHECKS,
        [contract.large_cookie_in_pieces],
    ),
    "gradio": DefaultServer(
        "GRADIO_SERVER_NAME",
        {"requirements.txt": "gradio", "app.py": "import gradio\ngradio.Interface(str, 'text', 'text').launch()"},
        PAGE_CHECKS,
        [contract.large_cookie_in_pieces],
    ),
    "puma": DefaultServer("bundle exec puma", _rack_app("puma", "rack")),
    "rackup": DefaultServer(
        "bundle exec rackup", _rack_app("rackup", "webrick"), limits=[contract.long_url, contract.stream]
    ),
    "rails": DefaultServer(
        "bin/rails server", _RAILS_APP, ALL_CHECKS, [contract.content_types], variables={"SECRET_KEY_BASE": "test"}
    ),
    "node": DefaultServer("node server.js", _NODE_APP),
    "bun": DefaultServer("bun ", _BUN_APP, limits=[contract.scheme]),
    "SvelteKit": DefaultServer("node build/index.js", _SVELTEKIT_APP, ALL_CHECKS),
    "Nitro": DefaultServer("node .output/server/index.mjs", _NITRO_APP, ALL_CHECKS, [contract.ranges]),
    "Astro": DefaultServer("node dist/server/entry.mjs", _ASTRO_APP, ALL_CHECKS, [contract.path_is_decoded_once]),
    "React Router": DefaultServer("react-router-serve", _REACT_ROUTER_APP, ALL_CHECKS),
    "TanStack Start": DefaultServer("srvx", _TANSTACK_APP, ALL_CHECKS, [contract.content_types]),
    "Next.js": DefaultServer("next start", _NEXT_APP, ALL_CHECKS),
}
"""By the name that its buildpack has for the server."""
