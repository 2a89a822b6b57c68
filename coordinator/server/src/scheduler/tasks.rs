//! Passes the events of the jobs that compress or register to the state, and executes their effects.

use std::time::Instant;

use obelysk_coordinator_core::ledger::Run;
use obelysk_coordinator_core::{Input, JobId, TaskEffect, TaskInput, TaskRequest, describe_node};
use obelysk_net::service::tasks::{Cause, TaskFailure, TaskResult};
use obelysk_wire::MAX_TEXT_BYTES;

use super::Scheduler;
use crate::commands::{Command, TaskCommand};
use crate::observer::Entry;
use crate::replies::clip;
use crate::tasks::opening::News;
use crate::tasks::state::Assignment;

impl Scheduler {
    pub(super) fn handle_task_command(&mut self, command: TaskCommand) {
        let input = match command {
            TaskCommand::Open {
                job,
                opening,
                settings,
                results,
            } => {
                let with_author =
                    |result: TaskResult| Some((self.roster.get_or_insert(result.node)?, result));
                let results = results.into_iter().filter_map(with_author).collect();
                self.set_owner(job);
                let request = TaskRequest::Open { settings, results };
                Some(TaskInput::Request {
                    job,
                    opening,
                    request,
                })
            }
            TaskCommand::ReadOffer { key } => {
                let offer = self.tasks.offer(key);
                (self.roster.number(key)).map(|node| TaskInput::Offer { node, offer })
            }
            TaskCommand::End {
                key,
                epoch,
                job,
                outcome,
            } => self.roster.number(key).map(|node| match *outcome {
                Ok(record) => TaskInput::Done {
                    node,
                    epoch,
                    job,
                    record,
                },
                Err(failure) => TaskInput::Failed {
                    node,
                    epoch,
                    failure,
                },
            }),
            TaskCommand::GetNodesNeeded { target_ms, reply } => {
                let _ = reply.send(self.state.task_nodes_needed(target_ms));
                None
            }
        };
        if let Some(input) = input {
            self.feed(Input::Task(input));
        }
    }

    pub(super) fn execute_task_effect(&self, job: JobId, opening: u64, effect: TaskEffect) {
        // An effect that waited for the log may belong to an opening that has been replaced since.
        let opening = self.tasks.opening(job).filter(|it| it.number == opening);
        let report =
            |change: &dyn Fn(&mut News)| opening.iter().for_each(|it| change(&mut it.news()));
        match effect {
            TaskEffect::Run {
                node,
                stream,
                epoch,
                task,
                was_held,
            } => {
                let assignment = Assignment {
                    job,
                    epoch,
                    task,
                    started_at: Instant::now(),
                    was_held,
                    spent: None,
                    outputs: None,
                };
                let access = opening.as_ref().map(|it| it.news().access.clone());
                let is_sent = (self.roster.key(node).zip(access))
                    .is_some_and(|(key, access)| self.tasks.start(key, stream, assignment, access));
                if !is_sent {
                    let failure = TaskFailure::new(Cause::Node, "the task could not be sent to it");
                    let command = Command::Core(Input::Task(TaskInput::Failed {
                        node,
                        epoch,
                        failure,
                    }));
                    let commands = self.commands.clone();
                    tokio::spawn(async move { drop(commands.send(command).await) });
                }
            }
            TaskEffect::Verify { step, result } => {
                report(&|news| news.unverified.push_back((step, result.clone())))
            }
            TaskEffect::Recorded => {
                let spent = self.ledger.lock().runs().get(&job).map(Run::spent);
                self.accounts.bill_task_job(job, spent.unwrap_or_default());
                report(&|news| news.results += 1);
            }
            TaskEffect::AccessLost => report(&|news| news.has_source_failed = true),
            TaskEffect::Progress(progress) => report(&|news| news.progress = progress),
            TaskEffect::Note(text) => report(&|news| news.note(text.clone())),
            TaskEffect::Ended(outcome) => report(&|news| news.outcome = Some(outcome.clone())),
            TaskEffect::Accepted { step, result, text } => {
                self.log_step(job, step, "accepted", text, result_entry(&result))
            }
            TaskEffect::Rejected {
                step,
                result,
                text,
                is_certain,
            } => {
                let node = describe_node(&result.name, result.node);
                let consequence = match is_certain {
                    true => "it is quarantined",
                    false => "it gets no more tasks of this job",
                };
                let remedy = "check the machine, or remove it with `obelysk node evict`";
                report(&|news| {
                    news.note(format!("node {node} {text}, and {consequence}; {remedy}"));
                    news.wrong_nodes.insert(node.clone());
                });
                self.log_step(job, step, "rejected", text, result_entry(&result));
            }
            TaskEffect::Failed { step, node, text } => {
                let Some((key, record)) = self.roster.key(node).zip(self.nodes.get(&node)) else {
                    return;
                };
                let node = describe_node(&record.name, key);
                report(&|news| news.note(format!("node {node} {text}")));
                let entry = Entry {
                    node: record.name.clone(),
                    id: key.to_string(),
                    ..Entry::default()
                };
                self.log_step(job, step, "lost", text, entry);
            }
        }
    }

    /// Writes an event to a job's log. `about` names the node, and any output.
    fn log_step(&self, job: JobId, step: usize, event: &str, text: String, about: Entry) {
        let entry = Entry {
            event: event.to_owned(),
            work: format!("step/{step}"),
            node: about.node.replace(char::is_control, " "),
            text: clip(text, MAX_TEXT_BYTES),
            ..about
        };
        self.observer.on_task_event(job, entry);
    }
}

fn result_entry(result: &TaskResult) -> Entry {
    let output = result.outputs.first();
    Entry {
        node: result.name.clone(),
        id: result.node.to_string(),
        digest: output.map(|it| it.digest.to_string()).unwrap_or_default(),
        bytes: output.map_or(0, |it| it.length),
        ..Entry::default()
    }
}
