import formbody from "@fastify/formbody";
import Fastify from "fastify";

const app = Fastify({ logger: true });
app.register(formbody);
app.get("/", (_, reply) => reply.type("text/html").send('<form method="post"><input name="text"> <button>Save</button></form>'));
app.post("/", async (request) => `Saved ${request.body.text}`);

await app.listen({ port: process.env.PORT ?? 3000, host: "0.0.0.0" });
