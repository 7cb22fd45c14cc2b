const http = require("node:http");
const datagrams = require("unix-dgram");

const socket = datagrams.createSocket("unix_dgram");
http.createServer((_, response) => response.end(`Socket class: ${socket.constructor.name}\n`)).listen(process.env.PORT);
