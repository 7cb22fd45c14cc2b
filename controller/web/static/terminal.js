// Connect xterm.js to a shell in a job. discovery/wire/attach/frames.py defines the frames.
"use strict";

{
  const [DATA, RESIZE, EXIT, ERROR] = [0, 2, 3, 4];
  const STDIN = 0;
  const PAYLOAD_MAX_BYTES = 16384;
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

  function onFrame({ data, target }) {
    const bytes = new Uint8Array(data);
    if (bytes[0] === DATA) {
      const acknowledge = () => send([], target);
      terminal.write(bytes.subarray(2), acknowledge);
    } else if (bytes[0] === EXIT) {
      disconnect(`The shell exited with status ${new DataView(data).getInt32(1)}`, "neutral");
    } else if (bytes[0] === ERROR) {
      const { message, hint } = JSON.parse(new TextDecoder().decode(bytes.subarray(1)));
      disconnect(hint ? `${message} (${hint})` : message, "bad");
    }
  }

  // Only this form opens a shell. Neither a link nor a lost connection does.
  part("form").addEventListener("submit", (event) => {
    event.preventDefault();
    const [{ value: job, text: label }] = event.target.job.selectedOptions;
    setActive(true);
    setStatus("Connecting…", "info");
    part("intro").hidden = true;
    container.hidden = false;
    if (!terminal.element) terminal.open(container);
    terminal.reset();
    fit.fit();
    socket = new WebSocket(`wss://${location.host}${location.pathname}/${job}?rows=${terminal.rows}&columns=${terminal.cols}`);
    socket.binaryType = "arraybuffer";
    socket.onmessage = onFrame;
    socket.onclose = () => disconnect("The connection was lost", "bad");
    socket.onopen = () => {
      setStatus(`Connected to ${label}`, "ok");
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
  terminal.onData((text) => sendInput(new TextEncoder().encode(text)));
  terminal.onBinary((text) => sendInput(Uint8Array.from(text, (character) => character.charCodeAt(0))));
  terminal.onResize(sendSize);
  new ResizeObserver(() => fit.fit()).observe(container);
  document.addEventListener("dashboard:theme", applyTheme);
  applyTheme();
}
