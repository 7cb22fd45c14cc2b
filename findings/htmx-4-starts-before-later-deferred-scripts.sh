#!/usr/bin/env bash
# A deferred htmx 4 can send the requests of hx-trigger="load" before the page's later deferred scripts have run.
#
# Deferred scripts run in order, before DOMContentLoaded, and htmx 2 waits for that event. htmx 4 waits for it only if
# the document is still being parsed. Otherwise it starts from a timer, which fires while the browser waits for the next
# script. A script that fills in a field, or adds a listener for htmx's events, then misses the first request.
#
# Observed in Chromium 156, with a second script that takes a second to download:
#   htmx 2.0.11 with defer:    the request has the value that the script sets
#   htmx 4.0.2 with defer:     the request has an empty value
#   htmx 4.0.2 without defer:  the request has the value
set -euo pipefail
[ $# = 0 ] || exec sed -n '2,/^set /s/^# \?//p' "$0" # any argument asks for help

workdir=$(mktemp -d)
trap 'rm -rf "$workdir"' EXIT
cd "$workdir"
npm install --silent --ignore-scripts --prefix . htmx2@npm:htmx.org@2.0.11 htmx4@npm:htmx.org@4.0.2 playwright-core@1.64.1
node --input-type=module - "$(command -v chromium)" <<'JAVASCRIPT'
import assert from "node:assert";
import { setTimeout } from "node:timers/promises";
import { chromium } from "playwright-core";

const browser = await chromium.launch({ executablePath: process.argv[2] });

async function submittedValue(library, attribute) {
  const page = await browser.newPage();
  const html = `<script ${attribute} src="/htmx.js"></script><script defer src="/fill.js"></script>
    <form hx-post="/submit" hx-trigger="load"><input name="value"></form>`;
  await page.route("**/", (route) => route.fulfill({ contentType: "text/html", body: html }));
  await page.route("**/htmx.js", (route) => route.fulfill({ path: `node_modules/${library}/dist/htmx.min.js` }));
  await page.route("**/submit", (route) => route.fulfill({ status: 204 }));
  await page.route("**/fill.js", async (route) => {
    await setTimeout(1000);
    await route.fulfill({ contentType: "text/javascript", body: "document.querySelector('input').value = 'set'" });
  });
  const [request] = await Promise.all([page.waitForRequest("**/submit"), page.goto("http://localhost/")]);
  console.log(library, attribute || "without defer", request.postData());
  return request.postData();
}

const seen = [await submittedValue("htmx2", "defer"), await submittedValue("htmx4", "defer"), await submittedValue("htmx4", "")];
await browser.close();
assert.deepEqual(seen, ["value=set", "value=", "value=set"], "the behavior no longer reproduces");
JAVASCRIPT
