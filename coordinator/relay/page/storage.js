// Lists the signed-in owner's reports, downloads their files, and verifies proofs.
// Names come from users, so they only ever become text nodes.

const FORWARDING = {
  withheld: "Not forwarded, because it is not encrypted.",
  pending: "Forwarding is pending.",
  done: "Forwarded to permanent storage.",
  failed: "Forwarding failed.",
};
/** Time for which the browser may still need a download's bytes. */
const DOWNLOAD_MS = 60_000;
/** Number of token ids that a verdict shows. */
const SHOWN_IDS = 24;

const find = (selector) => document.querySelector(selector);
const worker = new Worker("/assets/worker.js", { type: "module" });
/** The files to verify, each as `{ name, bytes }`. */
const chosen = { proof: null, registration: null };
let registrationCount = 0;
let verificationCount = 0;
/** Counts sign-ins, so that a late response for an earlier key is never shown. */
let session = 0;
let nextPage = null;

function element(tag, className, ...children) {
  const node = document.createElement(tag);
  node.className = className;
  node.append(...children);
  return node;
}

/** Wraps an event handler so that its errors appear on the page. */
const reportingErrors = (action) => async (event) => {
  find("#trouble").hidden = true;
  try {
    await action(event);
  } catch (error) {
    find("#trouble").textContent = error.message;
    find("#trouble").hidden = false;
  }
};

function button(label, action) {
  const node = element("button", "quiet", label);
  node.onclick = reportingErrors(action);
  return node;
}

function formatSize(bytes) {
  const unit = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${(bytes / 1024 ** unit).toFixed(unit ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][unit]}`;
}

async function request(path, method = "GET") {
  const started = session;
  const response = await fetch(`/api/v1/relay/${path}`, { method, headers: { "X-API-Key": sessionStorage.getItem("key") } });
  if (response.ok) return response;
  if (response.status === 401 && started === session) signOut();
  const body = await response.json().catch(() => null);
  throw new Error(`The relay refused: ${body?.error?.message ?? response.status}.`);
}

async function download(path, name) {
  const link = element("a", "");
  link.href = URL.createObjectURL(await (await request(path)).blob());
  link.download = name.split("/").pop();
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), DOWNLOAD_MS);
}

function fileRow(report, file, index) {
  const path = `reports/${report.id}/files/${index}`;
  const actions = [button("Download", () => download(path, file.name))];
  if (/\.ob[kr]$/.test(file.name)) {
    const verifyFile = async () => {
      choose(file.name, await (await request(path)).arrayBuffer());
      verify();
      find("#check").scrollIntoView();
    };
    actions.unshift(button(file.name.endsWith(".obk") ? "Verify" : "Use to verify", verifyFile), " ");
  }
  const copy = file.forwarded_to ? [element("div", "none", file.forwarded_to)] : [];
  return element("tr", "", element("td", "", file.name, ...copy), element("td", "", formatSize(file.size)), element("td", "", ...actions));
}

function reportCard(report, isOpen) {
  const created = new Date(report.created_unix_s * 1000).toLocaleString();
  const facts = [created, report.model, formatSize(report.size), report.encrypted ? "encrypted" : "not encrypted"];
  const forwarding = [FORWARDING[report.forwarding.state], report.forwarding.error].filter(Boolean).join(" ");
  const count = `${report.files.length} ${report.files.length === 1 ? "file" : "files"}`;
  const rows = report.files.map((file, index) => fileRow(report, file, index));
  const files = element("details", "", element("summary", "", count), element("table", "", ...rows));
  files.open = isOpen;
  const remove = button("Delete", async () => {
    if (!confirm(`Delete "${report.name}" from this relay? Forwarded copies stay.`)) return;
    await request(`reports/${report.id}`, "DELETE");
    reportElement.remove();
    await showQuota();
  });
  const reportElement = element(
    "article",
    "",
    element("div", "row", element("h3", "", report.name), remove),
    element("p", "none", facts.filter(Boolean).join(" · ")),
    ...(forwarding ? [element("p", "none", forwarding)] : []),
    files,
  );
  return reportElement;
}

async function showQuota() {
  const started = session;
  const limits = await (await request("limits")).json();
  if (started !== session) return;
  const room = `${formatSize(limits.remaining_bytes)} and ${limits.remaining_reports} reports left`;
  find("#quota").textContent = `${limits.owner.slice(0, 19)} · ${room}`;
  find("#account").hidden = false;
  find("#sign-in").hidden = true;
}

async function showPage(before) {
  const started = session;
  const page = await (await request(before === null ? "reports" : `reports?before=${before}`)).json();
  // A second click on "Older reports" must not add the same page again.
  if (started !== session || before !== nextPage) return;
  find("#reports").append(...page.reports.map((report, index) => reportCard(report, before === null && index === 0)));
  nextPage = page.next;
  find("#older").hidden = nextPage === null;
  find("#empty").hidden = find("#reports").childElementCount > 0;
}

function signOut() {
  session += 1;
  nextPage = null;
  sessionStorage.removeItem("key");
  find("#reports").replaceChildren();
  for (const selector of ["#account", "#older", "#empty", "#verdict"]) find(selector).hidden = true;
  find("#sign-in").hidden = false;
  chosen.proof = null;
  verificationCount += 1;
}

async function signIn(key) {
  signOut();
  if (!key) return;
  if (!/^[!-~]+$/.test(key)) throw new Error("This is not a key: keys begin with obk-.");
  sessionStorage.setItem("key", key);
  await Promise.all([showQuota(), showPage(null)]);
}

/** Signs in with the key in the URL's fragment, and removes it from the address bar. */
function start() {
  const linked = new URLSearchParams(location.hash.slice(1)).get("k");
  history.replaceState(null, "", location.pathname);
  return signIn(linked ?? sessionStorage.getItem("key"));
}

function choose(name, bytes) {
  if (name.endsWith(".age")) throw new Error(`${name} is encrypted. Decrypt it first, with age -d -i KEY.`);
  const isRegistration = name.endsWith(".obr");
  chosen[isRegistration ? "registration" : "proof"] = { name, bytes: new Uint8Array(bytes) };
  // The worker caches verifiers by name, so each registration needs a new one.
  if (isRegistration) registrationCount += 1;
}

function showVerdict(facts) {
  const rows = [["proof", chosen.proof?.name ?? "not chosen yet"], ["registration", chosen.registration?.name ?? "not chosen yet"], ...facts];
  find("#verdict").replaceChildren(...rows.flatMap(([name, value, className = ""]) => [element("dt", "", name), element("dd", className, value)]));
  find("#verdict").hidden = false;
}

function verify() {
  verificationCount += 1;
  if (!chosen.proof || !chosen.registration) return showVerdict([]);
  showVerdict([["verdict", "verifying…"]]);
  worker.postMessage({
    number: verificationCount,
    name: registrationCount,
    registration: chosen.registration.bytes,
    proof: chosen.proof.bytes,
    // A sampled answer, or one that hides tokens, is accepted here and described in the verdict.
    options: { drawn: true, hidden: true },
  });
}

worker.onmessage = ({ data: { number, accepted, reason, judged } }) => {
  if (number !== verificationCount) return;
  if (!accepted) return showVerdict([["verdict", judged ? "rejected" : "not checked", "rejected"], ["reason", reason]]);
  const ids = accepted.ids.slice(0, SHOWN_IDS).map((id) => (id < 0 ? "hidden" : id));
  showVerdict([
    ["verdict", "accepted", "accepted"],
    ...accepted.warnings.map((warning) => ["warning", warning]),
    ["security", `${accepted.securityBits.toFixed(1)} bits, verified in ${accepted.seconds.toFixed(2)} s`],
    ["model id", accepted.modelId],
    ["token ids", `${accepted.ids.length}: ${ids.join(" ")}${accepted.ids.length > SHOWN_IDS ? " …" : ""}`],
  ]);
};

async function verifyFiles(files) {
  for (const file of [...files]) choose(file.name, await file.arrayBuffer());
  verify();
}

find("#sign-in").onsubmit = reportingErrors((event) => {
  event.preventDefault();
  const key = event.target.elements.key.value.trim();
  event.target.reset();
  return signIn(key);
});
find("#sign-out").onclick = signOut;
find("#older").onclick = reportingErrors(() => showPage(nextPage));
find("#files").onchange = reportingErrors((event) => verifyFiles(event.target.files));
document.ondragover = (event) => event.preventDefault();
document.ondrop = reportingErrors((event) => {
  event.preventDefault();
  return verifyFiles(event.dataTransfer.files);
});
window.onhashchange = reportingErrors(start);
reportingErrors(start)();
