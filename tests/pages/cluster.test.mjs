// Tests the page of `obelysk cluster top --web`.
import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { checkLayout, newFolder, newPage, obelysk, see, start } from "./rig.mjs";

const NODE = "<b>cpu1</b>";

/** Starts a coordinator and its dashboard, and opens that. */
async function openCluster(context) {
  const folder = newFolder();
  const settings = join(folder, "coordinator.toml");
  writeFileSync(settings, 'metrics_listen = "127.0.0.1:0"\n');
  const coordinate = (listen) => start(context, ["coordinator", "serve", "--config", settings, "--listen", listen]);
  const coordinator = coordinate("127.0.0.1:0");
  const { address } = await coordinator.ready();
  const top = start(context, ["cluster", "top", "--web", "127.0.0.1:0"]);
  const page = await newPage(context);
  await page.goto((await top.ready()).address);
  return { page, folder, address, top, coordinator, restart: () => coordinate(address.split("#")[0]).ready() };
}

test("the page follows a node that leaves, a coordinator that restarts, and a new URL", async (context) => {
  const { page, folder, address, top, coordinator, restart } = await openCluster(context);
  const main = page.locator("main");
  await see(main.locator(".none"), "No nodes have joined");
  await see(main.locator(".none span"), "Upload one");
  await obelysk("model", "push", "scripted");
  const { token } = await obelysk("cluster", "token", "create");
  const node = start(context, ["node", "join", "--name", NODE, "--threads", "1", "--device", "cpu"], { OBELYSK_TOKEN: token, OBELYSK_HOME: folder });
  const prove = (ids, ...options) => obelysk("prove", "--model", "scripted", "--ids", ids, "--coordinator", address, ...options);
  await prove("3,1,4", "--out", join(folder, "proof.obk"));
  await see(page.locator("#ended tr"), "proved");
  await see(page.locator("#nodes tr"), new RegExp(`${NODE}here`));
  await see(page.locator("#timeline .lane"), NODE);
  await checkLayout(page, "cluster");

  await node.stop();
  await see(page.locator("#problems li"), new RegExp(`${NODE} has been away for \\d.*: it was stopped or drained`));
  await see(page.locator("#nodes tr"), new RegExp(`${NODE}away for \\d.*: it was stopped or drained`));
  await prove("3,1,5", "--detach");
  await see(page.locator("#jobs tr"), "waiting");
  assert.equal(await page.locator("#jobs td").last().innerText(), "–");

  await coordinator.stop();
  await restart();
  await see(page.locator("#nodes tr"), new RegExp(`${NODE}away for \\d.*: it has not connected since`));
  await see(page.locator("#problems li"), `${NODE} has been away`);
  await see(main.locator(".none"), "No connected node holds layers of scripted");
  assert.doesNotMatch(await main.innerText(), /No nodes have joined|Upload one/);
  assert.equal(await main.locator("b").count(), 0);
  await checkLayout(page, "cluster-away");

  await top.stop();
  const next = await start(context, ["cluster", "top", "--web", new URL(page.url()).host]).ready();
  await see(page.getByRole("alert"), "The access token in this URL is missing or wrong");
  await page.goto(next.address);
  await page.getByRole("alert").waitFor({ state: "hidden" });
  await see(page.locator("#nodes tr"), NODE);
});
