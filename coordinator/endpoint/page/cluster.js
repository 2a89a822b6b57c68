// The dashboard of `obelysk top --web`. The access token is in the URL fragment, which browsers never send in requests.
const secret = new URLSearchParams(location.hash.slice(1)).get("k") ?? "";
const find = (selector, within = document) => within.querySelector(selector);

/** Creates a table cell. Names come from other machines, so they are inserted as text, never as HTML. */
function cell(content, title = "") {
  const td = document.createElement("td");
  td.append(content ?? "");
  td.title = title;
  return td;
}

function bar(value, max) {
  return Object.assign(document.createElement("progress"), { value, max });
}

function fill(table, rows) {
  const tableElement = find(table);
  find("tbody", tableElement).replaceChildren(
    ...rows.map((cells) => {
      const row = document.createElement("tr");
      row.append(...cells);
      return row;
    }),
  );
  tableElement.hidden = rows.length === 0;
  tableElement.nextElementSibling.hidden = rows.length > 0;
}

const short = (id) => id.slice(0, 8);
const bytes = (count) => (count < 1e6 ? `${(count / 1e3).toFixed(0)} kB` : `${(count / 1e6).toFixed(1)} MB`);

function time(seconds) {
  if (seconds === null) return "–";
  if (seconds < 60) return `${Math.ceil(seconds)} s`;
  return seconds < 3600 ? `${Math.floor(seconds / 60)} min` : `${Math.floor(seconds / 3600)} h ${Math.floor(seconds / 60) % 60} min`;
}

function show({ status, nodes, jobs, rates, placement, submissions }) {
  find("#summary").textContent =
    `${status.nodes.here ?? 0} nodes with ${status.cores} cores · ${rates.cores.toFixed(1)} busy · ` +
    `${bytes(rates.received_bytes)}/s in, ${bytes(rates.sent_bytes)}/s out · ${status.jobs.done ?? 0} jobs done`;
  fill("#jobs", jobs.map((job) => [
    cell(short(job.id), job.id), cell(short(job.model), job.model), cell(job.state), cell(bar(job.percent, 100), `${job.percent} %`), cell(time(job.left_s)),
  ]));
  fill("#submissions", submissions.map(({ job, state, text }) => [
    cell(short(job), job), cell(state), cell(text.replace(/(0x[0-9a-f]{8})[0-9a-f]+/g, "$1…"), text),
  ]));
  fill("#nodes", nodes.map((node) => [
    cell(node.name, node.id), cell(node.state), cell(`${node.cores}`),
    node.running ? cell(bar(node.running.permille, 1000), node.running.work) : cell("–"),
    cell(`${node.accepted}`), cell(node.core_seconds.toFixed(1)),
  ]));
  fill("#layers", placement.map((share) => [
    cell(share.model_name, share.model), cell(share.node_name, share.node), cell(share.holds), cell(share.state),
  ]));
}

function showError(text) {
  find("#trouble").textContent = text;
  find("#trouble").hidden = text === "";
}

let seen = 0;
let since = Date.now();
for (;;) {
  try {
    const response = await fetch(`/web/top?after=${seen}`, { headers: { authorization: `Bearer ${secret}` } });
    if (response.status === 401) {
      showError("The access token in this URL is missing or wrong. Open the URL that `obelysk top --web` printed.");
      break;
    }
    const snapshot = await response.json();
    seen = snapshot.number;
    showError(snapshot.error ? `${snapshot.error} (since ${new Date(since).toLocaleTimeString()})` : "");
    if (!snapshot.error) {
      since = Date.now();
      show(snapshot);
    }
  } catch {
    showError(`No response since ${new Date(since).toLocaleTimeString()}: is \`obelysk top --web\` still running?`);
    await new Promise((resolve) => setTimeout(resolve, 2000));
  }
}
