// Polls the page content every second, and patches the DOM in place. The dashboard also works without JavaScript.
"use strict";
(() => {
  const main = document.getElementById("main");
  const live = document.getElementById("live");
  const stale = document.getElementById("stale");
  const POLL_INTERVAL_MS = 1000;
  const STALE_AFTER_MS = 3000;
  const TIMEOUT_MS = 10000;
  let etag = "";
  let updatedAt = Date.now();
  let problem = "";

  const setText = (element, text) => {
    if (element.textContent !== text) element.textContent = text;
  };

  const isSelecting = () => {
    const selection = document.getSelection();
    return Boolean(selection && !selection.isCollapsed && main.contains(selection.anchorNode));
  };

  const showStatus = () => {
    const isOld = Date.now() - updatedAt > STALE_AFTER_MS;
    const why = isSelecting() ? "text is selected" : problem || (isOld ? "the app does not answer" : "");
    live.hidden = false;
    setText(live, why ? "stale" : "live");
    document.body.classList.toggle("stale", Boolean(why));
    setText(stale, why && `Not updated since ${new Date(updatedAt).toLocaleTimeString()}: ${why}.`);
  };

  // An element with an id is only ever patched by its successor with that id, so a button never acts on another row.
  const idOf = (node) => (node.nodeType === Node.ELEMENT_NODE && node.getAttribute("id")) || "";

  // Unchanged nodes are left alone, so nothing flickers and input fields keep their text.
  const patch = (old, fresh) => {
    if (old.isEqualNode(fresh)) return old;
    if (old.nodeType !== Node.ELEMENT_NODE || old.nodeName !== fresh.nodeName) return fresh;
    for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
    for (const name of fresh.getAttributeNames()) {
      if (old.getAttribute(name) !== fresh.getAttribute(name)) old.setAttribute(name, fresh.getAttribute(name));
    }
    patchChildren(old, fresh);
    return old;
  };

  const patchChildren = (old, fresh) => {
    const unused = Map.groupBy([...old.childNodes], idOf);
    const children = [...fresh.childNodes].map((node) => {
      const earlier = unused.get(idOf(node))?.shift();
      return earlier ? patch(earlier, node) : node;
    });
    const kept = new Set(children);
    for (const node of [...old.childNodes]) if (!kept.has(node)) node.remove();
    children.forEach((node, index) => {
      if (old.childNodes[index] !== node) old.insertBefore(node, old.childNodes[index] ?? null);
    });
  };

  const replace = (html) => {
    const focused = document.activeElement;
    const id = focused && main.contains(focused) ? idOf(focused) : "";
    const fresh = document.createElement("template");
    fresh.innerHTML = html;
    patchChildren(main, fresh.content);
    if (id && document.activeElement !== focused) {
      (focused.isConnected ? focused : document.getElementById(id))?.focus({ preventScroll: true });
    }
  };

  const poll = async () => {
    // X-Part asks the server (../app.py) for only the inside of <main>.
    const headers = { "X-Part": "1", "If-None-Match": etag };
    const response = await fetch(location.href, { headers, cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
    if ([401, 403].includes(response.status)) return "you are logged out";
    if (!response.ok && response.status !== 304) return `the app answers with ${response.status}`;
    if (response.ok) {
      replace(await response.text());
      etag = response.headers.get("ETag") || "";
    }
    updatedAt = Date.now();
    return "";
  };

  const update = async () => {
    if (!document.hidden && !isSelecting()) problem = await poll().catch(() => "the app does not answer");
    showStatus();
    setTimeout(update, POLL_INTERVAL_MS);
  };

  // A page that could not be updated for a reason of its own says nothing about the app.
  const resume = () => {
    if (!document.hidden && !isSelecting() && !problem && Date.now() - updatedAt > STALE_AFTER_MS) problem = "updating";
    showStatus();
  };
  document.addEventListener("selectionchange", resume);
  document.addEventListener("visibilitychange", resume);
  setInterval(showStatus, POLL_INTERVAL_MS / 2);
  setTimeout(update, POLL_INTERVAL_MS);
})();
