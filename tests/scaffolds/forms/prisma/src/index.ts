import { serve } from "@hono/node-server";
import { Hono } from "hono";
import { html } from "hono/html";

import { db, listUsers } from "./prisma/users";

const app = new Hono();
app.get("/", async (c) => {
  const emails = (await listUsers(100)).map((user) => user.email).join(", ");
  return c.html(html`<form method="post"><input name="text"> <button>Save</button></form><p>${emails}</p>`);
});
app.post("/", async (c) => {
  await db.orm.public.User.create({ email: String((await c.req.parseBody()).text) });
  return c.redirect("/");
});

serve({ fetch: app.fetch, port: Number(process.env.PORT ?? 3000) });
