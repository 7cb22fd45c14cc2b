import { Database } from "bun:sqlite";
import page from "./index.html";

const db = new Database("notes.sqlite");
db.run("create table if not exists notes (text text)");

Bun.serve({
  routes: {
    "/": page,
    "/notes": {
      GET: () => Response.json(db.query("select text from notes").values().flat()),
      POST: async (request) => {
        db.run("insert into notes values (?)", [String((await request.formData()).get("text"))]);
        return Response.redirect("/", 303);
      },
    },
  },
});
