//! Hands the rows of finished sequences to their proof.
//!
//! A layer group may be proved by another node than its stage. Nodes have no open port, so the rows
//! that enter such a group are *mirrored*: relayed to that node as they are generated. No proof then
//! waits for a state to travel. The nodes of one process share their states, and need no mirror.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Instant;

use obelysk_net::identity::Id;
use obelysk_net::service::generate::Prompt;
use obelysk_net::service::stages::{Prefix, ToNode};

use super::Deployment;
use crate::accounts::Owner;
use crate::generation::export::{CachedState, Export, ExportRequest};
use crate::generation::fairness::Account;
use crate::generation::host::Hosts;
use crate::generation::ids::HostId;
use crate::generation::pipeline::{Hop, Pipeline, fed_rows};

impl Deployment {
    /// Returns the nodes that get mirrored rows from a route, by the first segment of their group.
    pub(super) fn mirrors(&self, route: &[Hop], hosts: &Hosts) -> BTreeMap<u32, HostId> {
        let mirror = |group: &Range<u32>| {
            let prover = self
                .provers
                .iter()
                .find(|share| share.segments.contains(&group.start))?;
            let has_rows = |hop: &Hop| {
                let nodes = hosts.get(&hop.host).zip(hosts.get(&prover.host));
                (hop.host == prover.host || nodes.is_some_and(|(a, b)| a.shares_process(b)))
                    && (hop.segments.start..=hop.segments.end).contains(&group.start)
            };
            (!route.iter().any(has_rows)).then_some((group.start, prover.host))
        };
        self.shape
            .groups
            .iter()
            .skip(1)
            .filter_map(mirror)
            .collect()
    }

    /// Relays the rows of a pass to the node that will prove `segment`, if that node keeps up.
    pub(super) fn mirror_rows(
        &mut self,
        from: HostId,
        pass: u64,
        segment: u32,
        mut payload: &[u8],
        hosts: &Hosts,
    ) {
        let found = self
            .replicas
            .iter()
            .find_map(|replica| Some((replica, replica.chunks_in_flight(from, pass, segment)?)));
        let Some((replica, chunks)) = found else {
            return;
        };
        let mirror = self
            .mirrors(&replica.route(), hosts)
            .remove(&segment)
            .and_then(|id| hosts.get_key_value(&id));
        let Some((id, host)) = mirror.filter(|(_, host)| !host.is_congested()) else {
            return;
        };
        self.visited_hosts.insert(*id);
        for chunk in chunks {
            let rows = payload.split_off(..chunk.rows.len() * self.shape.row_bytes(segment - 1));
            if let Some(rows) = rows.filter(|_| replica.contains(chunk.sequence)) {
                let frame = ToNode::Rows {
                    model: Id(self.model),
                    segment,
                    sequence: chunk.sequence,
                    start: chunk.rows.start,
                };
                host.send(frame, rows.to_vec());
            }
        }
    }

    /// Lets a job read the stages' matrix products if its credential has generated all its texts.
    /// Otherwise the proof's time would show whether another credential has run their prefixes.
    fn admit_to_products(&self, owner: Owner, texts: &[Prompt], hosts: &Hosts) {
        let is_own = |text| self.replicas.iter().any(|it| it.has_run(owner, text));
        if !texts.iter().all(is_own) {
            return;
        }
        let ids = texts
            .iter()
            .flat_map(|it| it.ids.iter().chain(&it.completion));
        // With the lengths, a batch of texts does not admit their concatenation.
        let lengths = texts.iter().map(|it| it.ids.len() + it.completion.len());
        let counts = std::iter::once(texts.len()).chain(lengths);
        let words = counts.map(|count| count as u32).chain(ids.copied());
        let bytes: Vec<u8> = words.flat_map(u32::to_le_bytes).collect();
        let frame = ToNode::Admit {
            model: Id(self.model),
            text: Id(blake3::hash(&bytes).into()),
        };
        for hop in self.replicas.iter().flat_map(Pipeline::route) {
            if let Some(host) = hosts.get(&hop.host) {
                host.send(frame.clone(), Vec::new());
            }
        }
    }

    /// Starts collecting a job's forward results if the stages have the rows of all its texts from
    /// requests of its credential. Otherwise drops the request. The replica with most of the rows
    /// recomputes the others.
    pub(in crate::generation) fn export(
        &mut self,
        account: Account,
        request: ExportRequest,
        hosts: &Hosts,
    ) {
        self.admit_to_products(account.owner, &request.texts, hosts);
        let find = |replica: &Pipeline, text: &Prompt| {
            replica
                .find_retained(account.owner, text)
                .find(|sequence| !self.is_exporting(*sequence))
        };
        let found: Vec<Vec<Option<u64>>> = self
            .replicas
            .iter()
            .map(|replica| {
                request
                    .texts
                    .iter()
                    .map(|text| find(replica, text))
                    .collect()
            })
            .collect();
        let missing_rows = |&replica: &usize| -> usize {
            let texts = request.texts.iter().zip(&found[replica]);
            texts
                .filter(|(_, sequence)| sequence.is_none())
                .map(|(text, _)| fed_rows(text))
                .sum()
        };
        let Some(replica) = (0..found.len()).min_by_key(missing_rows) else {
            return;
        };
        let needs_memory = missing_rows(&replica) > 0;
        let anywhere = |text: usize| found.iter().find_map(|sequences| sequences[text]);
        let originals: Option<Vec<u64>> = (0..request.texts.len()).map(anywhere).collect();
        let Some(originals) = originals.filter(|originals| !originals.is_empty()) else {
            return;
        };
        let mut prefixes = Vec::new();
        for ((text, sequence), original) in request.texts.iter().zip(&found[replica]).zip(originals)
        {
            let sequence = sequence.unwrap_or_else(|| {
                self.release(original);
                self.replicas[replica].start_prefill(account, text)
            });
            self.retained_at.insert(sequence, Instant::now());
            prefixes.push(Prefix::new(sequence, fed_rows(text)));
        }
        let mut export = Export::new(request, prefixes.clone(), &self.shape.widths);
        export.is_own_text = prefixes
            .iter()
            .all(|prefix| self.replicas[replica].is_own_text(prefix.sequence));
        self.export_count += 1;
        self.exports.insert(self.export_count, export);
        let capacity = self
            .capacity(&self.replicas[replica].route(), hosts)
            .unwrap_or(0);
        if needs_memory && !self.evict_until_fits(replica, 0, capacity, None) {
            prefixes
                .iter()
                .for_each(|prefix| self.release(prefix.sequence));
        }
    }

    /// Takes the next step of each export whose rows have passed all stages.
    pub(super) fn advance_exports(&mut self, hosts: &Hosts) {
        for (number, mut export) in std::mem::take(&mut self.exports) {
            if let Some(&last) = export.prefixes.last() {
                // If the rows were lost, forward items compute the results instead.
                let Some(replica) = self.replica_of(last.sequence) else {
                    continue;
                };
                let replica = &mut self.replicas[replica];
                if export
                    .prefixes
                    .iter()
                    .all(|prefix| replica.has_rows(*prefix))
                    && let Some((account, _)) = replica.reservation(last.sequence)
                {
                    // A proof works on blocks of rows, so filler rows must follow the texts.
                    match std::mem::take(&mut export.request.padding_rows) {
                        0 => {
                            let route = replica.route();
                            self.request_results(number, &mut export, &route, hosts);
                        }
                        rows => export.prefixes.push(Prefix::new(
                            replica.start_padding(account, last, rows),
                            rows,
                        )),
                    }
                }
            }
            self.exports.insert(number, export);
        }
    }

    fn request_results(&mut self, number: u64, export: &mut Export, route: &[Hop], hosts: &Hosts) {
        let mirrors = self
            .mirrors(route, hosts)
            .into_values()
            .map(|host| (host, 0..0));
        let mut ranges: BTreeMap<HostId, Range<u32>> = mirrors.collect();
        ranges.retain(|id, _| self.layout.is_usable(*id, hosts) && !hosts[id].is_congested());
        ranges.extend(route.iter().map(|hop| (hop.host, hop.segments.clone())));
        let nodes = ranges
            .iter()
            .map(|(id, segments)| (hosts[id].caller.node, segments.clone()));
        if self.shape.groups.is_empty() {
            let prefixes = export.expect_uploads(nodes);
            self.request_uploads(number, &prefixes, ranges.into_keys(), hosts);
            return;
        }
        let prefixes = export.expect_caches(nodes.collect());
        self.hand_over(&prefixes, hosts);
        for (id, segments) in ranges {
            let frame = ToNode::Cache {
                model: Id(self.model),
                export: number,
                prefixes: prefixes.clone(),
                is_stage: !segments.is_empty(),
            };
            hosts[&id].send(frame, Vec::new());
        }
    }

    /// Makes the stages of a model without layer groups upload all their states.
    fn request_uploads(
        &mut self,
        export: u64,
        prefixes: &[Prefix],
        stages: impl Iterator<Item = HostId>,
        hosts: &Hosts,
    ) {
        self.hand_over(prefixes, hosts);
        for id in stages {
            let frame = ToNode::Export {
                model: Id(self.model),
                export,
                prefixes: prefixes.to_vec(),
            };
            hosts[&id].send(frame, Vec::new());
        }
    }

    /// Asks a stage to upload a cached state. Drops the request if the node has left.
    pub(in crate::generation) fn fetch_state(
        &mut self,
        state: CachedState,
        request: ExportRequest,
        hosts: &Hosts,
    ) {
        let Some(host) = hosts.values().find(|host| host.caller.node == state.node) else {
            return;
        };
        tracing::info!(
            node = host.caller.name,
            bytes = state.blob.length,
            "fetching a state from its stage"
        );
        self.export_count += 1;
        self.exports
            .insert(self.export_count, Export::of_cached(request, state));
        let fetch = ToNode::Fetch {
            model: Id(self.model),
            export: self.export_count,
            digest: Id(state.blob.digest),
            length: state.blob.length,
        };
        host.send(fetch, Vec::new());
    }
}
