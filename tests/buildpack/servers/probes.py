"""One small app in each language, which does what the request's header `X-Probe` asks for.

    (none)   Describe the request as JSON. `address` and `scheme` are what the server gives to an app of this kind.
    upload   Answer with the size of the request's body.
    link     Answer with a `Link` header of 30,000 bytes.
    stream   Send the line "first". Send "last" once the file that the header `X-File` names exists.

The apps change no setting of their servers.
"""

from __future__ import annotations

WSGI = """\
import json, os, time

def application(environ, start):
    action = environ.get("HTTP_X_PROBE")
    headers = [("Content-Type", "text/event-stream" if action == "stream" else "text/plain")]
    start("200 OK", headers + [("Link", "x" * 30000)] * (action == "link"))
    if action == "upload":
        yield b"%d" % len(environ["wsgi.input"].read())
    elif action == "stream":
        yield b"first\\n"
        while not os.path.exists(environ["HTTP_X_FILE"]):
            time.sleep(0.05)
        yield b"last\\n"
    else:
        yield json.dumps({
            "path": environ["PATH_INFO"].encode("latin-1").decode(),
            "query": environ["QUERY_STRING"],
            "address": environ["REMOTE_ADDR"],
            "scheme": environ["wsgi.url_scheme"],
            "headers": {name[5:]: value for name, value in environ.items() if name.startswith("HTTP_")},
        }).encode()
"""

ASGI = """\
import asyncio, json, os

async def application(scope, receive, send):
    if scope["type"] != "http":
        return
    headers = {name.decode(): value.decode() for name, value in scope["headers"]}
    action, size, message = headers.get("x-probe"), 0, {"more_body": True}
    while message.get("more_body"):
        message = await receive()
        size += len(message["body"])
    fields = [(b"content-type", b"text/event-stream" if action == "stream" else b"text/plain")]
    fields += [(b"link", b"x" * 30000)] * (action == "link")
    await send({"type": "http.response.start", "status": 200, "headers": fields})
    if action == "upload":
        body = b"%d" % size
    elif action == "stream":
        await send({"type": "http.response.body", "body": b"first\\n", "more_body": True})
        while not os.path.exists(headers["x-file"]):
            await asyncio.sleep(0.05)
        body = b"last\\n"
    else:
        body = json.dumps({
            "path": scope["path"],
            "query": scope["query_string"].decode(),
            "address": scope["client"][0],
            "scheme": scope["scheme"],
            "headers": headers,
        }).encode()
    await send({"type": "http.response.body", "body": body})
"""

RACK = """\
require "json"
require "rack"

PROBE = lambda do |env|
  request = Rack::Request.new(env)
  case env["HTTP_X_PROBE"]
  when "upload" then [200, {}, [request.body.read.bytesize.to_s]]
  when "link" then [200, {"link" => "x" * 30000}, []]
  when "stream"
    lines = Enumerator.new do |out|
      out << "first\\n"
      sleep 0.05 until File.exist?(env["HTTP_X_FILE"])
      out << "last\\n"
    end
    [200, {"content-type" => "text/event-stream"}, lines]
  else
    headers = env.select { |name, _| name.start_with?("HTTP_") }.transform_keys { |name| name[5..] }
    path = Rack::Utils.unescape_path(request.path).force_encoding("UTF-8")
    [200, {}, [{path:, query: request.query_string, address: request.ip, scheme: request.scheme, headers:}.to_json]]
  end
end
"""

PHP = """\
<?php
switch ($_SERVER['HTTP_X_PROBE'] ?? '') {
case 'upload':
    exit((string) strlen(file_get_contents('php://input')));
case 'link':
    header('Link: ' . str_repeat('x', 30000));
    exit;
case 'stream':
    header('Content-Type: text/event-stream');
    echo "first\\n";
    ob_flush();
    flush();
    while (!file_exists($_SERVER['HTTP_X_FILE'])) usleep(50000);
    exit("last\\n");
}
echo json_encode([
    'path' => rawurldecode(explode('?', $_SERVER['REQUEST_URI'])[0]),
    'query' => $_SERVER['QUERY_STRING'],
    'address' => $_SERVER['REMOTE_ADDR'],
    'scheme' => empty($_SERVER['HTTPS']) ? 'http' : 'https',
    'headers' => getallheaders(),
]);
"""

FETCH_HANDLER = """\
import { existsSync } from "node:fs";

// `address` is that of a framework which offers one. Apps of the others read the router's header.
export async function probe(request, address = request.headers.get("x-forwarded-for")) {
  const url = new URL(request.url);
  switch (request.headers.get("x-probe")) {
    case "upload":
      return new Response(String((await request.arrayBuffer()).byteLength));
    case "link":
      return new Response("", { headers: { link: "x".repeat(30000) } });
    case "stream":
      async function start(stream) {
        stream.enqueue(Buffer.from("first\\n"));
        while (!existsSync(request.headers.get("x-file"))) await new Promise((resolve) => setTimeout(resolve, 50));
        stream.enqueue(Buffer.from("last\\n"));
        stream.close();
      }
      return new Response(new ReadableStream({ start }), { headers: { "content-type": "text/event-stream" } });
  }
  return Response.json({
    path: decodeURIComponent(url.pathname),
    query: url.search.slice(1),
    address,
    scheme: url.protocol.slice(0, -1),
    headers: Object.fromEntries(request.headers),
  });
}
"""
"""The module `probe.mjs`, for the servers of JavaScript that pass a `Request` of the Fetch standard."""

NODE_SERVER = """\
import { createServer } from "node:http";
import { Readable } from "node:stream";
import { probe } from "./probe.mjs";

createServer(async (request, out) => {
  const { method, headers } = request;
  const url = `${headers["x-forwarded-proto"] ?? "http"}://${headers.host}${request.url}`;
  const response = await probe(new Request(url, { method, headers, body: method == "POST" ? request : null, duplex: "half" }));
  out.writeHead(200, Object.fromEntries(response.headers));
  Readable.fromWeb(response.body).pipe(out);
}).listen(process.env.PORT);
"""  # noqa: E501
