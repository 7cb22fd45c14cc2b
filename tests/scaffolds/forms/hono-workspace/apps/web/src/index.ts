import { serve } from "@hono/node-server";
import { saved } from "@notes/text";
import { Hono } from "hono";
import { csrf } from "hono/csrf";

const app = new Hono();
app.use(csrf());
app.get("/", (c) => c.html('<form method="post"><input name="text"> <button>Save</button></form>'));
app.post("/", async (c) => c.text(saved((await c.req.parseBody()).text)));

serve({ fetch: app.fetch, port: 3000 }); // as in Hono's template
