"""PHP apps and static sites, on the real nginx behind the real router."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

import pytest
from playwright.async_api import expect

from tests.buildpack.conftest import GitTestServer
from tests.buildpack.image_chroot import ImageChroot, push, run_in_slug
from tests.buildpack.servers.conftest import VISITOR_ADDRESS, RoutedSite, SiteDeployer
from tests.support.browser import browser_page

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.timeout(1800)]

SHOW_SCRIPT = "<?php echo basename(__FILE__), $_SERVER['PATH_INFO'] ?? '';"


def answers(site: RoutedSite, expected: Mapping[str, object]) -> dict[str, object]:
    """Return the answer for each path of `expected`: the text of a page, the target of a redirect, or else a status."""
    results: dict[str, object] = {}
    for path in expected:
        response = site.fetch(path)
        other = response.headers.get("Location", response.status)
        results[path] = response.body.decode() if response.status == 200 else other
    return results


def built_site(files: Mapping[str, str], script: str) -> dict[str, str]:
    """Return a Node.js app whose build copies `pages/` to `dist/`, and then runs `script` there."""
    package = {"scripts": {"build": f"cp -r pages dist && cd dist && {script}"}}
    return {"package.json": json.dumps(package), **{f"pages/{name}": text for name, text in files.items()}}


async def test_php_app_gets_its_routes_variables_and_uploads(
    sites: SiteDeployer, image_chroot: ImageChroot, tmp_path: Path
) -> None:
    names = ("SERVER_NAME", "SERVER_PORT", "REQUEST_SCHEME", "REMOTE_ADDR")
    public_files = {
        **dict.fromkeys(("index.php", "styles.php", "admin/index.php"), SHOW_SCRIPT),
        "server.php": "<?php " + "".join(f"echo $_SERVER['{name}'], ' ';" for name in names),
        "env.php": "<?php echo $_ENV['DYNO'];",
        "upload.php": "<?php echo $_FILES['file']['size'];",
        "images/photo.jpg": "<?php echo 'executed';",
        ".user.ini": "precision = 3",
        "precision.php": "<?php echo M_PI;",
    }
    site = await sites.deploy({"index.php": "", **{f"public/{name}": text for name, text in public_files.items()}})
    expected = {
        "/styles.php/theme/all": "styles.php/theme/all",
        "/source/missing.php/raw": "index.php",
        "/missing.php": 404,
        "/images": "index.php",
        "/images/photo.jpg/a.php": 404,
        "/admin?a=1": "/admin/?a=1",
        "/admin/": "index.php",
        "/server.php": f"site.test {site.router.https_port} https {VISITOR_ADDRESS} ",
        "/env.php": "web.1",
        "/precision.php": "3.14",
        "/.user.ini": 404,
    }
    assert answers(site, expected) == expected
    form = b'--x\r\nContent-Disposition: form-data; name="file"; filename="a"\r\n\r\n%b\r\n--x--' % bytes(10**7)
    assert site.fetch("/upload.php", {"Content-Type": "multipart/form-data; boundary=x"}, form).body == b"10000000"
    assert [site.fetch(path).headers["Cache-Control"] for path in ("/", "/images/photo.jpg")] == [None, "no-cache"]
    assert await run_in_slug(image_chroot, site.slug, "php", "public/env.php") == (0, "run.1")


OWN_PHP_FILES = {
    "Procfile": "web: heroku-php-nginx -C nginx.conf.php -F fpm.conf -i php.ini",
    "nginx.conf.php": """
        client_max_body_size 1k;
        location = /greeting { return 200 "<?= getenv('GREETING') ?: 'unset' ?>"; }
        location / { try_files $uri @rewrite; }
        location @rewrite { rewrite ^(.*)$ /app.php$1 last; }
        location ~ ^/app\\.php(/|$) { try_files @heroku-fcgi @heroku-fcgi; internal; }
        location = /address {
            include fastcgi_params;
            fastcgi_param SCRIPT_FILENAME $document_root/address.php;
            fastcgi_pass heroku-fcgi;
        }
    """,
    "fpm.conf": "env[FROM_POOL] = pool",
    "php.ini": "upload_max_filesize = 5M",
    "index.php": "<?php echo getenv('FROM_POOL'), ini_get('upload_max_filesize');",
    "address.php": "<?php echo $_SERVER['REMOTE_ADDR'];",
    "app.php": SHOW_SCRIPT,
    "vendor/library.php": "",
}


async def test_php_app_brings_its_own_settings(sites: SiteDeployer, image_server: GitTestServer) -> None:
    site = await sites.deploy(OWN_PHP_FILES, GREETING="hello")
    expected = {"/greeting": "hello", "/a/b": "app.php/a/b", "/address": VISITOR_ADDRESS, "/index.php": "pool5M"}
    hidden = ("/app.php", "/vendor/library.php", "/nginx.conf.php", "/nginx.conf.php/x", "/php.ini", "/.hostd/start")
    assert answers(site, expected) == expected
    assert [site.fetch(path).status for path in hidden] == [404] * len(hidden)
    assert site.fetch("/index.php", body=bytes(2000)).status == 413

    for name, text, message in (
        ("nginx.conf.php", "nosuch on;", 'unknown directive "nosuch"'),
        ("fpm.conf", "nosuch = 1", "unknown entry 'nosuch'"),
        ("php.ini", "a = (", "syntax error"),
    ):
        status, output = await push(image_server, OWN_PHP_FILES | {name: text}, "site")
        assert (status, message in output) == (1, True), output


async def test_single_page_app_gets_its_routes_and_own_settings(
    sites: SiteDeployer, image_server: GitTestServer
) -> None:
    pages = {"index.html": "app", "assets/logo.svg": "", "docs/index.html": "docs", "_redirects": "/a /b"}
    directives = "add_header X-Frame-Options DENY;\nlocation = /old { return 301 /new; }"
    site = await sites.deploy(built_site(pages, "touch assets/app-BxK3a9_z.js") | {"nginx.inc.conf": directives})
    expected = {"/assets": "app", "/assets/": "app", "/a/b": "app", "/docs": "/docs/", "/docs/": "docs", "/old": "/new"}
    assert answers(site, expected) == expected
    assert [site.fetch(path).status for path in ("/assets/missing.js", "/_redirects")] == [404, 404]
    assert "Ignoring _redirects" in site.build_output
    lifetimes = dict.fromkeys(("/", "/a/b", "/assets/logo.svg"), "no-cache") | {
        "/assets/app-BxK3a9_z.js": "max-age=31536000"
    }
    assert {path: site.fetch(path).headers["Cache-Control"] for path in lifetimes} == lifetimes
    assert site.fetch("/").headers["X-Frame-Options"] == "DENY"

    status, output = await push(image_server, {"nginx.inc.conf": "\nnosuch on;"}, "site")
    assert (status, 'unknown directive "nosuch" in /app/nginx.inc.conf:2' in output) == (1, True), output


def lazy_site(version: str) -> dict[str, str]:
    """Return a site whose button loads a module with a hashed name. Its files keep their size and their old time."""
    module = f"lazy-Version{version}.mjs"
    pages = {
        "index.html": f"""<button onclick="import('/assets/{module}')">Go</button><script src="/plain.js"></script>""",
        "plain.js": f"document.title = '{version}'",
    }
    script = f"mkdir assets && echo 'document.body.append(`loaded {version}`)' >assets/{module}"
    return built_site(pages, f"{script} && touch -d 2020-01-01 *")


async def test_browser_gets_the_new_site_after_a_deploy(sites: SiteDeployer) -> None:
    site = await sites.deploy(lazy_site("1"))
    # Chromium caches nothing from a server whose certificate it does not trust, so this test cannot use HTTPS.
    async with browser_page(f"http://{site.host}", f"127.0.0.1:{site.router.http_port}") as page:
        await page.goto("/")
        await expect(page).to_have_title("1")
        await page.goto("about:blank")  # To open the same URL again would reload it, which always revalidates.

        await sites.deploy(lazy_site("2"))
        await page.goto("/")
        await expect(page).to_have_title("2")
        await page.get_by_role("button").click()
        await expect(page.locator("body")).to_contain_text("loaded 2")
