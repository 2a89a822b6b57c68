//! Implements `obelysk node list`, which shows each member's state, how it uses its GPUs, and the
//! models that it cannot serve.

use crate::cli::args::AdminArgs;
use crate::cli::cluster::admin_client::AdminClient;
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use obelysk_net::identity::Id;
use obelysk_net::service::supply::{self, NodeSupply, Problem};
use obelysk_wire::{NodeEntry, NodeState};
use serde_json::{Value, json};

/// Runs `node list`.
pub(crate) fn run(out: &Out, home: &Home, admin: &AdminArgs) -> Result<(), Failure> {
    runtime()?.block_on(async {
        let admin_client = AdminClient::open(home, admin).await?;
        let nodes = admin_client.list_nodes().await?;
        let mut dialer = admin_client.dialer()?;
        admin_client.close();
        let overview = supply::overview(&mut dialer, false)
            .await
            .code(Code::Cluster)?;
        let supply_of =
            |entry: &NodeEntry| overview.nodes.iter().find(|node| node.id.0 == entry.node);
        let to_json = |entry| node_json(entry, supply_of(entry));
        out.json(&nodes.iter().map(to_json).collect::<Vec<_>>());
        for entry in &nodes {
            out.row(format_args!(
                "{}  {:11} {} {}",
                Id(entry.node),
                state(entry),
                entry.name,
                entry.reason
            ));
            let devices = supply_of(entry).map(|node| node.devices.clauses());
            for clause in devices.unwrap_or_default() {
                out.row(format_args!("    {clause}"));
            }
            for problem in supply_of(entry).into_iter().flat_map(|node| &node.problems) {
                out.row(format_args!("    {problem}"));
            }
        }
        Ok(())
    })
}

fn state(entry: &NodeEntry) -> &'static str {
    NodeState::from_code(entry.state).map_or("unknown", NodeState::name)
}

fn node_json(entry: &NodeEntry, supply: Option<&NodeSupply>) -> Value {
    let problems = supply.into_iter().flat_map(|node| &node.problems);
    json!({
        "id": Id(entry.node), "name": entry.name, "state": state(entry), "reason": entry.reason,
        "joined_unix_s": entry.joined_unix_s, "expires_unix_s": entry.expires_unix_s,
        "fitness": supply.map(|node| node.fitness).unwrap_or_default(),
        "devices": supply.map(|node| node.devices.clone()).unwrap_or_default(),
        "problems": problems.map(problem_json).collect::<Vec<_>>(),
    })
}

fn problem_json(problem: &Problem) -> Value {
    let obstacle = &problem.obstacle;
    json!({
        "model_id": problem.model, "model_name": problem.model_name,
        "blocks_proving": problem.blocks_proving, "blocks_generation": problem.blocks_generation,
        "cause": obstacle.name(), "problem": obstacle.problem(), "remedy": obstacle.remedy(),
    })
}
