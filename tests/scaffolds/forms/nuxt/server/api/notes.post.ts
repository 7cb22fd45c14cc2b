export default defineEventHandler(async (event) => `Saved ${(await readBody(event)).text}`);
