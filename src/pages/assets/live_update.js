// Shows changes without a reload.
const main = () => document.querySelector("main");
const { watch, since, refresh } = document.body.dataset;
let timer, changes, hasMissed, updated = new Date();

async function update() {
  if (document.hidden) return;
  const focused = document.activeElement;
  const isInUse = main().querySelector("details[open], input:checked") || (main().contains(focused) && focused.matches("input, select, button, summary"));
  if (isInUse || !getSelection().isCollapsed) {
    if (new Date() - updated > 30000) warn();
    return soon(2000);
  }
  const answer = await fetch(location.href, { headers: { accept: "text/html" } });
  // The session has ended, so this leads to the login page.
  if (answer.redirected) return location.reload();
  if (!answer.ok) throw new Error(answer.statusText);
  const page = new DOMParser().parseFromString(await answer.text(), "text/html");
  const tables = () => [...document.querySelectorAll(".table")];
  const scrolled = tables().map((table) => table.scrollLeft);
  main().replaceWith(page.querySelector("main"));
  addCopyButtons();
  tables().forEach((table, number) => { table.scrollLeft = scrolled[number] ?? 0; });
  if (focused.href) [...document.links].find((link) => link.href === focused.href)?.focus({ preventScroll: true });
  updated = new Date();
}

function warn() {
  const notice = document.getElementById("outdated") ?? document.createElement("p");
  notice.id = "outdated";
  notice.className = "notice warning";
  notice.textContent = `This page was last updated at ${updated.toLocaleTimeString()}.`;
  main().prepend(notice);
}

// Several changes in a row cause one update.
function soon(delay = 300) {
  timer ??= setTimeout(() => {
    timer = undefined;
    update().catch(warn);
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
if (refresh) setInterval(() => soon(), refresh * 1000);
