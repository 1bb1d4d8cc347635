// Polls the page content every second, and patches the DOM in place. The dashboard also works without JavaScript.
"use strict";
(() => {
  const main = document.getElementById("main");
  const live = document.getElementById("live");
  const POLL_INTERVAL_MS = 1000;
  let etag = "";

  const showStatus = (text, isError) => {
    live.hidden = false;
    if (live.textContent !== text) live.textContent = text;
    live.classList.toggle("lost", isError);
  };

  const isSelecting = () => {
    const selection = document.getSelection();
    return Boolean(selection && !selection.isCollapsed && main.contains(selection.anchorNode));
  };

  // Unchanged nodes are left alone, so nothing flickers and input fields keep their text.
  const patch = (old, fresh) => {
    if (old.isEqualNode(fresh)) return;
    if (old.nodeType !== Node.ELEMENT_NODE || old.nodeName !== fresh.nodeName || old.id !== fresh.id) {
      old.replaceWith(fresh);
      return;
    }
    for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
    for (const name of fresh.getAttributeNames()) {
      if (old.getAttribute(name) !== fresh.getAttribute(name)) old.setAttribute(name, fresh.getAttribute(name));
    }
    patchChildren(old, fresh);
  };

  const patchChildren = (old, fresh) => {
    const [before, after] = [[...old.childNodes], [...fresh.childNodes]];
    after.forEach((node, index) => (index < before.length ? patch(before[index], node) : old.append(node)));
    before.slice(after.length).forEach((node) => node.remove());
  };

  const replace = (html) => {
    const focused = document.activeElement;
    const id = focused && main.contains(focused) ? focused.id : "";
    const fresh = document.createElement("template");
    fresh.innerHTML = html;
    patchChildren(main, fresh.content);
    const refocus = id && document.activeElement !== focused && document.getElementById(id);
    if (refocus) refocus.focus({ preventScroll: true });
  };

  const update = async () => {
    if (!document.hidden && !isSelecting()) {
      try {
        // X-Part asks the server (../app.py) for only the inside of <main>.
        const response = await fetch(location.href, { headers: { "X-Part": "1", "If-None-Match": etag }, cache: "no-store" });
        if (response.ok) {
          replace(await response.text());
          etag = response.headers.get("ETag") || "";
        }
        if (response.ok || response.status === 304) showStatus("live", false);
        else showStatus("not updated", true);
      } catch {
        showStatus("no connection", true);
      }
    }
    setTimeout(update, POLL_INTERVAL_MS);
  };
  setTimeout(update, POLL_INTERVAL_MS);
})();
