// Work that lasts until the test ends it. See tests/e2e/test_stopping.py.
import { once } from "node:events";
import { connect } from "node:net";

export async function work() {
  const socket = connect(Number(process.env.TEST_PORT), process.env.TEST_HOST);
  socket.write(`${process.env.FLYNN_PROCESS_TYPE}\n`);
  await once(socket, "data");
  await new Promise((resolve) => socket.end("finished\n", resolve));
}
