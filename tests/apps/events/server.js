const http = require("node:http");

const server = http.createServer((request, response) => {
  if (request.url !== "/events") return response.end("Events are served at /events\n");
  response.writeHead(200, { "Content-Type": "text/event-stream" });
  let count = 0;
  const timer = setInterval(() => response.write(`data: event ${++count}\n\n`), 100);
  request.on("close", () => clearInterval(timer));
});
server.listen(process.env.PORT);
