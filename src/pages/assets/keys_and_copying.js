// The key for the search, and the buttons that copy commands. Everything works without this script.
document.addEventListener("keydown", (event) => {
  const isTyping = event.target.closest?.("input, select, textarea");
  const search = document.querySelector(".finder input");
  if (event.key !== "/" || event.ctrlKey || event.metaKey || event.altKey || isTyping || !search) return;
  event.preventDefault();
  search.focus();
  search.select();
});

function addCopyButtons() {
  for (const code of document.querySelectorAll("pre.command > code")) {
    const button = Object.assign(document.createElement("button"), { className: "copy", type: "button", textContent: "Copy" });
    button.onclick = async () => {
      // Without HTTPS, there is no clipboard to write to.
      const isCopied = await navigator.clipboard?.writeText(code.textContent).then(() => true, () => false);
      if (!isCopied) getSelection().selectAllChildren(code);
      button.textContent = isCopied || document.execCommand("copy") ? "Copied" : "Selected";
      setTimeout(() => { button.textContent = "Copy"; }, 2000);
    };
    code.after(button);
  }
}

addCopyButtons();
// On a phone, the current tab may be out of sight.
for (const tab of document.querySelectorAll(".tabs [aria-current]")) {
  tab.parentElement.scrollLeft = tab.offsetLeft + tab.offsetWidth - tab.parentElement.clientWidth;
}

