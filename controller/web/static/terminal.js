// Connect xterm.js to a shell or a database client in a job. discovery/wire/attach/frames.py defines the frames.
"use strict";

{
  const [DATA, RESIZE, EXIT, ERROR] = [0, 2, 3, 4];
  const STDIN = 0;
  const PAYLOAD_MAX_BYTES = 16384;
  const BACKLOG_KEPT_BYTES = 131072;
  const SKIP_PERIOD_MS = 2000;
  const container = document.getElementById("terminal");
  const part = (name) => document.getElementById(`terminal-${name}`);
  const fit = new FitAddon.FitAddon();
  const terminal = new Terminal({
    fontFamily: getComputedStyle(container).getPropertyValue("--mono"),
    fontSize: 13,
    lineHeight: 1.2,
    minimumContrastRatio: 4.5,
    scrollback: 5000,
  });
  const backlog = []; // Output that waits for xterm.js, oldest first.
  let backlogBytes = 0;
  let isWriting = false;
  let skipUntilMs = 0;
  let socket;

  const send = (bytes, target = socket) => target?.readyState === WebSocket.OPEN && target.send(new Uint8Array(bytes));
  const sendSize = ({ rows, cols }) => send([RESIZE, rows >> 8, rows & 255, cols >> 8, cols & 255]);
  const setStatus = (textContent, tone) => Object.assign(part("status"), { textContent, className: `state ${tone}` });

  function sendInput(bytes) {
    for (let start = 0; start < bytes.length; start += PAYLOAD_MAX_BYTES) {
      send([DATA, STDIN, ...bytes.subarray(start, start + PAYLOAD_MAX_BYTES)]);
    }
  }

  function applyTheme() {
    const [background, foreground, cursor] = ["--surface", "--text", "--accent"].map(dashboard.color);
    terminal.options.theme = { background, foreground, cursor, cursorAccent: background, selectionBackground: cursor };
  }

  function setActive(isActive) {
    part("form").hidden = isActive;
    part("controls").hidden = !isActive;
  }

  function disconnect(reason, tone) {
    socket.onclose = socket.onmessage = null;
    socket.close();
    setActive(false);
    setStatus(reason, tone);
  }

  function takeOutput() {
    const { payload, unacknowledgedOn } = backlog.shift();
    backlogBytes -= payload.length;
    if (unacknowledgedOn) send([], unacknowledgedOn);
    return payload;
  }

  function writeNext() {
    isWriting = backlog.length > 0;
    if (isWriting) terminal.write(takeOutput(), writeNext);
  }

  // The sockets between the job and the browser buffer megabytes, which can take a minute to display. After Ctrl+C,
  // receive at full speed and display only the end, much as a tty flushes its output queue (NOFLSH in termios(3)).
  function queueOutput(payload, source) {
    const isSkipping = performance.now() < skipUntilMs;
    if (!isSkipping && !backlog.length) return terminal.write(payload, () => send([], source));
    if (isSkipping) send([], source);
    backlog.push({ payload, unacknowledgedOn: isSkipping ? null : source });
    backlogBytes += payload.length;
    while (isSkipping && backlogBytes > BACKLOG_KEPT_BYTES) {
      takeOutput();
      skipUntilMs = performance.now() + SKIP_PERIOD_MS;
    }
    if (!isWriting) writeNext();
  }

  function onFrame({ data, target }) {
    const bytes = new Uint8Array(data);
    if (bytes[0] === DATA) {
      queueOutput(bytes.subarray(2), target);
    } else if (bytes[0] === EXIT) {
      disconnect(`The ${part("form").dataset.program} exited with status ${new DataView(data).getInt32(1)}`, "neutral");
    } else if (bytes[0] === ERROR) {
      const { message, hint } = JSON.parse(new TextDecoder().decode(bytes.subarray(1)));
      disconnect(hint ? `${message} (${hint})` : message, "bad");
    }
  }

  // Only this form opens a shell. Neither a link nor a lost connection does.
  part("form").addEventListener("submit", (event) => {
    event.preventDefault();
    const [{ value: choice, text, dataset }] = event.target.querySelector("select").selectedOptions;
    setActive(true);
    setStatus("Connecting…", "info");
    part("intro").hidden = true;
    container.hidden = false;
    if (!terminal.element) terminal.open(container);
    while (backlog.length) takeOutput();
    terminal.reset();
    fit.fit();
    socket = new WebSocket(`wss://${location.host}${location.pathname}/${choice}?rows=${terminal.rows}&columns=${terminal.cols}`);
    socket.binaryType = "arraybuffer";
    socket.onmessage = onFrame;
    socket.onclose = () => disconnect("The connection was lost", "bad");
    socket.onopen = () => {
      setStatus(`Connected to ${dataset.name ?? text}`, "ok");
      sendSize(terminal);
      terminal.focus();
    };
  });
  part("close").addEventListener("click", () => disconnect("Disconnected", "neutral"));
  part("interrupt").addEventListener("click", () => {
    terminal.input("\x03");
    terminal.focus();
  });

  terminal.loadAddon(fit);
  terminal.parser.registerOscHandler(8, () => true); // A job's output must not create links.
  terminal.attachCustomKeyEventHandler((event) => !(event.key === "Tab" && event.shiftKey));
  terminal.onData((text) => {
    if (text === "\x03") skipUntilMs = performance.now() + SKIP_PERIOD_MS;
    sendInput(new TextEncoder().encode(text));
  });
  terminal.onBinary((text) => sendInput(Uint8Array.from(text, (character) => character.charCodeAt(0))));
  terminal.onResize(sendSize);
  new ResizeObserver(() => fit.fit()).observe(container);
  document.addEventListener("dashboard:theme", applyTheme);
  applyTheme();
}
