// Show a bounded window of an app's log. Log text is hostile, so it only ever becomes text nodes.
"use strict";

{
  const LINES_MAX = 1500;
  const MARKS_PER_LINE_MAX = 10;
  const RENDER_INTERVAL_MS = 150;
  const FLOOD_NOTICE_MS = 15000;
  const STREAMS = ["platform", "stdout", "stderr"];
  const ESCAPE_SEQUENCES = /\x1b\[[0-?]*[ -/]*[@-~]|\x1b\][^\x07\x1b]*(?:\x07|\x1b\\)/g; // ECMA-48 CSI and OSC
  const CONTROL_CHARACTERS = /[\0-\x08\n-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]/g; // Some reorder text.
  const log = document.getElementById("log");
  const part = (name) => document.getElementById(`log-${name}`);
  const [form, scroller, older, newer, moment] = ["filters", "scroller", "older", "newer", "moment"].map(part);

  const readFilters = () => Object.fromEntries([...new FormData(form)].filter(([, value]) => value));
  const urlOf = (path, query) => `${location.pathname}${path}?${new URLSearchParams({ ...filters, ...query })}`;
  const keyOf = (line) => `${line.timestamp}_${line.job_id}_${line.sequence}`;
  const compare = (a, b) => a.timestamp - b.timestamp || (a.job_id > b.job_id) - (a.job_id < b.job_id) || a.sequence - b.sequence;

  let filters = readFilters();
  let requests = new AbortController();
  let stopStream, renderTimer, floodTimer;
  let pending = [];

  // Rendering

  function element(tag, properties, ...children) {
    const node = Object.assign(document.createElement(tag), properties);
    node.append(...children);
    return node;
  }

  function highlight(text) {
    if (!filters.q) return [text];
    const pattern = new RegExp(`(${filters.q.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")})`, "i");
    const parts = text.split(pattern, 2 * MARKS_PER_LINE_MAX);
    return [...parts.map((value, index) => (index % 2 ? element("mark", {}, value) : value)), text.slice(parts.join("").length)];
  }

  function rowOf(line) {
    const time = new Date(line.timestamp * 1000).toISOString();
    const text = line.text.replace(ESCAPE_SEQUENCES, "").replaceAll("\r", " ").replace(CONTROL_CHARACTERS, "\ufffd");
    const stream = STREAMS[line.stream];
    return element(
      "div",
      { className: `line ${stream}`, line },
      element("a", { href: `?at=${keyOf(line)}`, title: time }, time.slice(5, -1).replace("T", " ")),
      element("span", { className: "truncate info", title: `${line.job_id}, ${stream}` }, `${line.labels.type}.${line.job_id.slice(-10)}`),
      element("span", { className: "text" }, ...highlight(text)),
    );
  }

  function warn(text) {
    part("warning").hidden = !text;
    const code = (textContent) => Object.assign(document.createElement("code"), { textContent });
    const pieces = text.split("`").map((piece, index) => (index % 2 ? code(piece) : piece));
    part("warning").querySelector("p").replaceChildren(...pieces);
  }

  function setStatus(textContent, tone = "neutral") {
    clearTimeout(floodTimer);
    floodTimer = null;
    Object.assign(part("status"), { textContent, className: `state ${tone}` });
    part("follow").textContent = stopStream ? "Pause" : "Follow";
  }

  /** Insert lines in order and without duplicates. Beyond LINES_MAX, drop rows from the opposite end. */
  function insert(lines, areOlder = false) {
    const warnings = lines.filter((line) => !line.job_id);
    if (warnings.length) warn(warnings.map((line) => line.text).join("\n"));
    let previous = log.lastChild;
    for (const line of lines.filter((line) => line.job_id).sort(compare).reverse()) {
      while (previous && compare(previous.line, line) > 0) previous = previous.previousSibling;
      if (!previous) log.prepend(rowOf(line));
      else if (compare(previous.line, line)) previous.after(rowOf(line));
    }
    for (let count = log.childElementCount; count > LINES_MAX; count--) {
      (areOlder ? log.lastChild : log.firstChild).remove();
      (areOlder ? newer : older).hidden = false;
    }
    part(Object.keys(filters).length ? "no-match" : "empty").hidden = log.hasChildNodes();
  }

  function clear() {
    pending = [];
    log.replaceChildren();
    for (const name of ["older", "newer", "empty", "no-match", "warning"]) part(name).hidden = true;
  }

  // Following

  function renderPending() {
    renderTimer = null;
    insert(pending.splice(0).slice(-LINES_MAX));
    scroller.scrollTop = scroller.scrollHeight;
  }

  function onUpdate(update) {
    if (update.is_flooded) {
      setStatus("Live, but skipping lines to keep up", "warn");
      floodTimer = setTimeout(() => setStatus("Live", "ok"), FLOOD_NOTICE_MS);
    }
    if (update.replaces_all) {
      clear();
      older.hidden = !update.has_more;
      if (!floodTimer) setStatus("Live", "ok");
    }
    pending.push(...update.lines);
    if (update.replaces_all || pending.length > 2 * LINES_MAX) {
      clearTimeout(renderTimer);
      renderPending();
    } else renderTimer ??= setTimeout(renderPending, RENDER_INTERVAL_MS);
  }

  function pause() {
    if (!stopStream) return;
    stopStream();
    clearTimeout(renderTimer);
    stopStream = renderTimer = null;
    newer.hidden = !log.hasChildNodes();
    setStatus("Paused");
  }

  // Stored lines

  async function fetchPage(query) {
    const response = await fetch(urlOf("/page", query), { headers: { Accept: "application/json" }, signal: requests.signal });
    const body = await response.json().catch(() => null);
    if (!response.ok || !body) throw new Error(body?.message ?? `status ${response.status}`);
    return body;
  }

  const reporting = (promise, { signal } = requests) =>
    promise.catch((error) => {
      if (signal.aborted) return;
      warn(`The log could not be read: ${error.message}`);
      setStatus("Paused");
    });

  async function loadMore(areOlder) {
    pause();
    const edge = areOlder ? log.firstChild : log.lastChild;
    const page = await fetchPage({ [areOlder ? "before" : "since"]: keyOf(edge.line) });
    const offset = edge.offsetTop - scroller.scrollTop;
    insert(page.lines, areOlder);
    if (areOlder) older.hidden = !page.has_more;
    else if (!edge.nextSibling) dashboard.notify("There are no newer lines.");
    scroller.scrollTop = edge.offsetTop - offset - (areOlder ? scroller.clientHeight / 2 : 0);
  }

  async function showMoment(at) {
    const [before, since] = await Promise.all([fetchPage({ before: at }), fetchPage({ since: at })]);
    insert([...before.lines, ...since.lines]);
    older.hidden = !before.has_more;
    newer.hidden = !log.hasChildNodes();
    setStatus("Paused");
    const first = since.lines.find((line) => line.job_id);
    const row = [...log.children].find(({ line }) => line === first) ?? log.lastChild;
    if (!row) return;
    const isMissing = at.includes("_") ? keyOf(row.line) !== at : row === log.firstChild && row.line.timestamp - at > 60;
    if (isMissing && part("warning").hidden) warn("No stored line matches that moment. These are the nearest ones.");
    row.setAttribute("aria-current", "true");
    scroller.scrollTop = row.offsetTop - scroller.clientHeight / 2;
  }

  /** Show the lines around `at` (a Unix time or a line's key), or else follow the log. */
  function show(at) {
    pause();
    requests.abort();
    requests = new AbortController();
    filters = readFilters();
    clear();
    history.replaceState(null, "", urlOf("", at ? { at } : {}).replace(/\?$/, ""));
    if (at) reporting(showMoment(at));
    else {
      moment.value = "";
      stopStream = dashboard.stream(urlOf("/follow"), onUpdate);
    }
    setStatus("Loading…");
  }

  form.addEventListener("submit", (event) => {
    event.preventDefault();
    show(moment.value && String(moment.valueAsNumber / 1000));
  });
  form.addEventListener("change", ({ target }) => target.matches("select") && form.requestSubmit());
  form.q.addEventListener("input", () => form.q.value || form.requestSubmit());
  part("follow").addEventListener("click", () => (stopStream ? pause() : show()));
  older.addEventListener("click", () => reporting(loadMore(true)));
  newer.addEventListener("click", () => reporting(loadMore(false)));
  scroller.addEventListener("scroll", () => {
    if (scroller.scrollHeight - scroller.scrollTop - scroller.clientHeight > 8) pause();
  });
  // A change of size moves the end of the log, which must not count as scrolling up.
  const keepEndInView = () => stopStream && (scroller.scrollTop = scroller.scrollHeight);
  addEventListener("resize", keepEndInView);
  new ResizeObserver(keepEndInView).observe(scroller);
  show(new URLSearchParams(location.search).get("at"));
}
