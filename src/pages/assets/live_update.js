// Shows changes without a reload, and says when it cannot.
const main = () => document.querySelector("main");
const { watch, since, refresh } = document.body.dataset;
// A node that hangs breaks no connection, so it is asked. Together, these two stay below ten seconds.
const PROBE_EVERY_MS = 3000, PROBE_TIMEOUT_MS = 4000;
// A page may take long while other nodes hang.
const UPDATE_TIMEOUT_MS = 20000;
// How long a selection holds up an update, so that it can be copied.
const SELECTION_MS = 5000;
// How old a page in use may get before it says so.
const PAUSE_UNMENTIONED_MS = 30000;
let timer, changes, hasMissed, isUpdating, isSilent, selected = 0, updated = new Date();

function isInUse() {
  const focused = document.activeElement;
  return main().querySelector("details[open], input:checked")
    || (main().contains(focused) && focused.matches("input, select, textarea, button, summary"))
    || (!getSelection().isCollapsed && new Date() - selected < SELECTION_MS);
}

async function update() {
  if (document.hidden) return;
  if (isInUse()) {
    const isOutdated = document.getElementById("outdated") || new Date() - updated > PAUSE_UNMENTIONED_MS;
    if (isOutdated) warn("This page is not updated while you use it.");
    return soon(2000);
  }
  const answer = await fetch(location.href, { headers: { accept: "text/html" }, signal: AbortSignal.timeout(UPDATE_TIMEOUT_MS) });
  // The session has ended, so this leads to the login page.
  if (answer.redirected) return location.reload();
  if (!answer.ok) throw new Error(answer.statusText);
  const page = new DOMParser().parseFromString(await answer.text(), "text/html");
  // Somebody may have begun to type in the meantime.
  if (isInUse()) return soon(2000);
  replaceContent(page.querySelector("main"));
  updated = new Date();
  isSilent = false;
}

// Keeps what was typed, how far tables were scrolled, and the focus on a link.
function replaceContent(content) {
  const focused = document.activeElement;
  const tables = () => [...document.querySelectorAll(".table")];
  const fields = () => [...main().querySelectorAll("input:not([type=hidden], [type=checkbox], [type=radio]), select, textarea")];
  const key = (field) => `${field.form?.getAttribute("action")} ${field.form?.ariaLabel} ${field.name}`;
  const initial = (field) => field.defaultValue ?? (field.querySelector("[selected]") ?? field.options[0])?.value;
  const scrolled = tables().map((table) => table.scrollLeft);
  const typed = new Map(fields().filter((field) => field.value !== initial(field)).map((field) => [key(field), field.value]));
  main().replaceWith(content);
  addCopyButtons();
  tables().forEach((table, number) => { table.scrollLeft = scrolled[number] ?? 0; });
  for (const field of fields()) field.value = typed.get(key(field)) ?? field.value;
  if (focused.href) [...document.links].find((link) => link.href === focused.href)?.focus({ preventScroll: true });
}

// Says above the content why it is out of date. The style sheet then takes the colours out of it.
function warn(reason = "This page could not be updated.") {
  const others = document.getElementById("other-nodes");
  const node = others?.dataset.node ? `The node ${others.dataset.node}` : "The registry";
  const time = updated.toISOString().slice(0, 19).replace("T", " ");
  const text = `${isSilent ? `${node} has stopped answering.` : reason} What you see is from ${time} UTC.`;
  const shown = document.getElementById("outdated");
  // Screen readers would read it again.
  if (shown?.querySelector("p").textContent === text) return;
  const content = document.createElement("div");
  content.append(Object.assign(document.createElement("p"), { textContent: text }));
  if (isSilent && others) content.append(others.content.cloneNode(true));
  const notice = Object.assign(document.createElement("div"), { id: "outdated", className: `notice ${isSilent ? "bad" : "warning"}`, role: "alert" });
  notice.append(content);
  shown?.remove();
  main().prepend(notice);
}

async function probe() {
  if (!document.hidden) {
    const wasSilent = isSilent;
    // A proxy answers for a missing node with a status from 500 on.
    const asked = fetch("/healthz", { cache: "no-store", signal: AbortSignal.timeout(PROBE_TIMEOUT_MS) });
    isSilent = await asked.then((answer) => answer.status >= 500, () => true);
    if (isSilent) warn();
    else if (wasSilent) soon();
  }
  setTimeout(probe, PROBE_EVERY_MS);
}

// Several changes in a row cause one update.
function soon(delay = 300) {
  timer ??= setTimeout(async () => {
    timer = undefined;
    if (isUpdating) return soon();
    isUpdating = true;
    await update().catch(() => warn());
    isUpdating = false;
  }, delay);
}

// A browser opens only a few connections to a host, so hidden pages must not use any.
function follow() {
  if (document.hidden) {
    changes?.close();
    changes = undefined;
    hasMissed = true;
  } else if (!changes) {
    // An image may have changed since the page was rendered.
    changes = new EventSource(`/api/v1/watch?repository=${encodeURIComponent(watch)}${hasMissed ? "" : "&since=" + since}`);
    for (const name of ["tag.put", "tag.delete", "manifest.put", "manifest.delete"]) changes.addEventListener(name, () => soon());
    changes.onopen = () => { if (hasMissed) soon(); };
    changes.onerror = () => {
      hasMissed = true;
      warn();
      // After a refusal, browsers do not try again.
      if (changes?.readyState === EventSource.CLOSED) {
        changes = undefined;
        setTimeout(follow, 5000);
      }
    };
  }
}

if (watch) {
  follow();
  document.addEventListener("visibilitychange", follow);
}
if (refresh) {
  setInterval(() => soon(), refresh * 1000);
  setTimeout(probe, PROBE_EVERY_MS);
  document.addEventListener("selectionchange", () => { selected = new Date(); });
  // A hidden page is not updated.
  document.addEventListener("visibilitychange", () => { if (new Date() - updated > refresh * 1000) soon(); });
}
