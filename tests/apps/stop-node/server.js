import express from "express";
import { work } from "./work.js";

express()
  .get("/", (request, response) => response.send("ok"))
  .get("/work", (request, response) => work().then(() => response.send("ok")))
  .listen(Number(process.env.PORT));
