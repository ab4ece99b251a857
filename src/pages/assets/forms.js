// Sends a form once, however often its button is clicked. The answer to a second request would replace that to the first,
// which may be the only one with a token.
const RESEND_AFTER_MS = 30000;

document.addEventListener("submit", (event) => {
  const form = event.target;
  if (form.method !== "post") return;
  if (form.ariaBusy) return event.preventDefault();
  form.ariaBusy = "true";
  // The person may have stopped the request.
  setTimeout(() => { form.ariaBusy = null; }, RESEND_AFTER_MS);
});

// The back button brings a page back as it was left.
addEventListener("pageshow", () => {
  for (const form of document.forms) form.ariaBusy = null;
});

document.addEventListener("click", (event) => {
  const button = event.target.closest?.("button.select-all");
  if (!button) return;
  const boxes = [...button.form.elements].filter((field) => field.type === "checkbox");
  const isAll = boxes.every((box) => box.checked);
  for (const box of boxes) box.checked = !isAll;
});
