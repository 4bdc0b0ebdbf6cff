// Reloads the status page in place. Replaces the verdict if the member does not respond.
"use strict";

const INTERVAL_MS = 2000;
const TIMEOUT_MS = 8000;
let updated = new Date();

// Changes only the nodes that differ, so that focus, selection and typed text remain.
function update(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  if (!old.attributes || old.nodeName !== fresh.nodeName) return old.replaceWith(fresh);
  for (const name of old.getAttributeNames()) if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of fresh.attributes) old.setAttribute(name, value);
  const children = [...fresh.childNodes];
  while (old.childNodes.length > children.length) old.lastChild.remove();
  children.forEach((child, at) => (old.childNodes[at] ? update(old.childNodes[at], child) : old.append(child)));
}

function showFailure(reason) {
  const verdict = document.getElementById("verdict");
  const [headline, summary, ...problems] = verdict.children;
  problems.forEach((problem) => problem.remove());
  verdict.className = "unknown";
  document.body.className = "stale";
  document.title = headline.textContent = `No status from ${document.body.dataset.member}`;
  summary.textContent = `${reason} The state of the cluster is unknown, and the figures below are from ` +
    `${document.querySelector("time").textContent}.`;
}

async function refresh() {
  try {
    // Without the user and the password that the address may contain, which fetch refuses.
    const url = location.origin + location.pathname + location.search;
    const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    const text = await response.text();
    if (response.status === 401) {
      // Each further request would ask for the password again.
      return showFailure("The member requires a new login: reload the page.");
    } else if (response.ok) {
      const page = new DOMParser().parseFromString(text, "text/html");
      document.title = page.title;
      update(document.body, page.body);
      updated = new Date();
    } else {
      showFailure(`The request failed: ${text.trim().slice(0, 300)}. The page keeps trying.`);
    }
  } catch {
    showFailure("This member does not respond. Open another member; the page keeps trying.");
  }
  setTimeout(refresh, INTERVAL_MS);
}

// Browsers suspend hidden pages, which then have an old verdict.
document.addEventListener("visibilitychange", () => {
  const isOld = new Date() - updated > INTERVAL_MS + TIMEOUT_MS;
  if (isOld && !document.body.className) showFailure("The browser has paused this page.");
});
setTimeout(refresh, INTERVAL_MS / 2);
