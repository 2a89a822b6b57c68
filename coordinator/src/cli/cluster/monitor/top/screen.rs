//! Renders a cluster snapshot for `obelysk top`: totals, a table of nodes, and a grid for each job.
//! A grid shows the job's work items (the steps of its proof), with one row per kind of work and
//! one column per layer group or, for a model without layer groups, per segment.

use super::{Snapshot, TopState, layers};
use crate::cli::cluster::monitor::observe::{
    JobUnit, RESULT_NAMES, details, format_duration, format_time_left, node_state, percent_done,
    short_id, state_name, strip_control_chars, work_label,
};
use crate::cli::cluster::monitor::status::format_counts;
use crate::cli::common::output::format_size;
use obelysk_net::engine::WorkKind;
use obelysk_wire::{ItemEntry, ItemPhase, JobEntry, JobState, NodeState, WorkerEntry};
use ratatui::backend::TestBackend;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Paragraph, Row, Table};
use ratatui::{Frame, Terminal};

/// Width of the text output, in columns, when there is no terminal.
const PAGE_WIDTH: u16 = 100;
/// Maximum height of the text output, in lines.
const PAGE_HEIGHT: u16 = 200;
/// Number of problems that are shown. More would push the nodes off the screen.
const MAX_PROBLEMS: usize = 5;
/// Width of the row labels to the left of a grid.
const LABEL_WIDTH: u16 = 9;
/// Width of the progress bar for a node's current work item, in cells.
const BAR_WIDTH: u32 = 10;

/// Draws the latest snapshot, or the reason why there is none.
pub(crate) fn draw(frame: &mut Frame<'_>, state: &TopState) {
    let area = frame.area();
    let Some(snapshot) = &state.latest else {
        let text = state
            .error
            .clone()
            .unwrap_or_else(|| "connecting".to_owned());
        frame.render_widget(Paragraph::new(strip_control_chars(&text)), area);
        return;
    };
    let summary = summary_lines(state, snapshot, area.width);
    let summary_height = u16::try_from(summary.len()).unwrap_or(u16::MAX);
    let grids = job_lines(snapshot, area.width);
    let node_table_height = u16::try_from(snapshot.workers.len())
        .unwrap_or(u16::MAX)
        .saturating_add(2);
    // With many nodes, reserve up to half of the screen for the jobs.
    let available_height = area.height.saturating_sub(summary_height.saturating_add(1));
    let grid_height = u16::try_from(grids.len()).unwrap_or(u16::MAX);
    let node_table_height = node_table_height
        .min(available_height.saturating_sub(grid_height.min(available_height / 2)));
    let parts = [
        Constraint::Length(summary_height),
        Constraint::Length(node_table_height),
        Constraint::Min(0),
        Constraint::Length(1),
    ];
    let [summary_area, nodes_area, jobs_area, legend_area] = Layout::vertical(parts).areas(area);
    frame.render_widget(Paragraph::new(summary), summary_area);
    workers(frame, nodes_area, &snapshot.workers);
    frame.render_widget(Paragraph::new(grids), jobs_area);
    frame.render_widget(Paragraph::new(legend(state)), legend_area);
}

/// Renders the same view as plain text, without empty lines.
pub(crate) fn render_text(state: &TopState) -> String {
    let lines = state.latest.as_ref().map_or(1, |snapshot| {
        6 + summary_lines(state, snapshot, PAGE_WIDTH).len()
            + snapshot.workers.len()
            + job_lines(snapshot, PAGE_WIDTH).len()
    });
    let height = u16::try_from(lines).unwrap_or(PAGE_HEIGHT).min(PAGE_HEIGHT);
    let Ok(mut terminal) = Terminal::new(TestBackend::new(PAGE_WIDTH, height));
    let Ok(_) = terminal.draw(|frame| draw(frame, state));
    let buffer = terminal.backend().buffer();
    let row = |y| {
        (0..PAGE_WIDTH)
            .map(|x| buffer.cell((x, y)).map_or(" ", |cell| cell.symbol()))
            .collect::<String>()
    };
    let rows: Vec<String> = (0..height)
        .map(|y| row(y).trim_end().to_owned())
        .filter(|row| !row.is_empty())
        .collect();
    rows.join("\n") + "\n"
}

fn bold(text: impl Into<String>) -> Span<'static> {
    Span::styled(text.into(), Style::new().add_modifier(Modifier::BOLD))
}

fn dim(text: impl Into<String>) -> Span<'static> {
    Span::styled(text.into(), Style::new().add_modifier(Modifier::DIM))
}

fn summary_lines(state: &TopState, snapshot: &Snapshot, width: u16) -> Vec<Line<'static>> {
    let Snapshot { status, health, .. } = snapshot;
    let rates = state.rates();
    // Nodes report CPU time only when an item ends, so its rate is zero during a long item.
    let busy_workers = snapshot.workers.iter().filter(|worker| worker.busy);
    let busy_cores: u64 = busy_workers.map(|worker| u64::from(worker.cores)).sum();
    let optional = |label: &str, text: Option<String>| {
        text.map_or_else(String::new, |text| format!(" · {label}{text}"))
    };
    let (job_states, job_counts) = health.job_counts(status);
    let mut lines = vec![
        Line::from(vec![
            bold(format!("cluster {}", short_id(&status.cluster))),
            dim(format!("  up {}", format_duration(status.uptime_ms))),
            Span::raw(optional("coordinators ", health.margin())),
            Span::raw(if health.problems.is_empty() {
                " · no problems"
            } else {
                ""
            }),
        ]),
        Line::from(format!(
            "nodes {} · {} cores{} · {} wanted · {:.1} core-seconds queued",
            format_counts(NodeState::ALL.map(NodeState::name), &status.nodes),
            status.cores,
            optional("GPUs of ", health.gpus()),
            status.desired_nodes,
            status.queued_core_us as f64 / 1e6
        )),
        Line::from(format!(
            "jobs {} · items {}",
            format_counts(job_states, &job_counts),
            format_counts(RESULT_NAMES, &status.events)
        )),
        Line::from(format!(
            "{:.1} items/s · {busy_cores} cores busy · {}/s in, {}/s out",
            rates.items,
            format_size(rates.received_bytes as u64),
            format_size(rates.sent_bytes as u64),
        )),
        Line::from(format!(
            "memory cache {}{}",
            format_size(status.store_bytes[0]),
            optional("", health.storage())
        )),
    ];
    let scaling = [
        ("autoscaler", health.autoscaler()),
        ("backlog", health.backlog()),
    ];
    let scaling = scaling.map(|(label, text)| text.map(|text| format!("{label} {text}")));
    let scaling: Vec<String> = scaling.into_iter().flatten().collect();
    lines.extend((!scaling.is_empty()).then(|| Line::from(scaling.join(" · "))));
    lines.extend(problem_lines(&health.problems, width));
    lines
}

/// Renders the most urgent problems, wrapped so that their remedies are not cut off.
fn problem_lines(problems: &[String], width: u16) -> Vec<Line<'static>> {
    let more = problems.len().saturating_sub(MAX_PROBLEMS);
    let more = (more > 0).then(|| format!("and {more} more; see `obelysk cluster status`"));
    let mut lines = Vec::new();
    for problem in problems.iter().take(MAX_PROBLEMS).chain(&more) {
        let mut line = "!".to_owned();
        for word in problem.split(' ') {
            if line.len() > 1 && line.chars().count() + word.chars().count() >= usize::from(width) {
                lines.push(std::mem::replace(&mut line, " ".to_owned()));
            }
            line.extend([" ", word]);
        }
        lines.push(line);
    }
    let red = |text: String| Line::styled(text, Style::new().fg(Color::Red));
    lines.into_iter().map(red).collect()
}

fn workers(frame: &mut Frame<'_>, area: Rect, workers: &[WorkerEntry]) {
    let header = Row::new([
        "node", "name", "state", "cores", "job", "work", "progress", "done", "core-s",
    ]);
    let mut sorted_workers: Vec<&WorkerEntry> = workers.iter().collect();
    // List busy nodes first, because the list may be longer than the screen.
    sorted_workers.sort_by_key(|worker| {
        (
            !worker.busy,
            // `Here` means that the node is connected and accepts work.
            worker.state != NodeState::Here as u8,
            worker.node,
        )
    });
    let rows = sorted_workers.into_iter().map(|worker| {
        let (job, task, bar) = if worker.busy {
            (
                short_id(&worker.job),
                work_label(worker.kind, worker.group),
                progress_bar(worker.permille),
            )
        } else {
            (String::new(), String::new(), String::new())
        };
        let seconds = format!("{:.1}", worker.core_us as f64 / 1e6);
        let cells = [
            worker.node.to_string(),
            strip_control_chars(&worker.name),
            node_state(worker).to_owned(),
            worker.cores.to_string(),
            job,
            task,
            bar,
        ];
        let style = Style::new().fg(match NodeState::from_code(worker.state) {
            Some(NodeState::Here) => Color::Reset,
            Some(NodeState::Quarantined | NodeState::Evicted) => Color::Red,
            _ => Color::Yellow,
        });
        Row::new(
            cells
                .into_iter()
                .chain([worker.accepted.to_string(), seconds]),
        )
        .style(style)
    });
    let widths = [5, 16, 11, 5, 8, 12, BAR_WIDTH as u16 + 6, 6, 9].map(Constraint::Length);
    let header = header.style(Style::new().add_modifier(Modifier::DIM));
    frame.render_widget(Table::new(rows, widths).header(header), area);
}

/// Draws a bar and a percentage for progress that is given in thousandths.
fn progress_bar(permille: u32) -> String {
    let filled_cells = (permille * BAR_WIDTH / 1000).min(BAR_WIDTH) as usize;
    format!(
        "{}{} {:>3} %",
        "█".repeat(filled_cells),
        "·".repeat(BAR_WIDTH as usize - filled_cells),
        permille / 10
    )
}

fn job_lines(snapshot: &Snapshot, width: u16) -> Vec<Line<'static>> {
    let mut lines = Vec::new();
    for (job, items) in &snapshot.jobs {
        let unit = JobUnit::of(job, snapshot.health.overview.as_ref());
        let owner = snapshot.job_status(job).map(|status| &status.owner_name);
        lines.push(Line::from(vec![
            bold(format!("job {}", short_id(&job.job))),
            Span::raw(format!(
                "  {}  {} %  {} left",
                state_name(job),
                percent_done(job),
                format_time_left(job)
            )),
            dim(format!(
                "  model {}, {}",
                short_id(&job.model),
                unit.count(job)
            )),
            Span::raw(owner.map_or_else(String::new, |name| {
                format!("  {}", strip_control_chars(name))
            })),
        ]));
        lines.extend(grid(job, unit, items, width));
    }
    if let Some(job) = snapshot.ended_jobs.first() {
        let outcome = if job.state == JobState::Done as u8 {
            "proved"
        } else {
            state_name(job)
        };
        let duration =
            format_duration(job.ended_unix_s.saturating_sub(job.submitted_unix_s) * 1000);
        lines.push(Line::from(dim(format!(
            "last: job {} {outcome} after {duration}  {}",
            short_id(&job.job),
            strip_control_chars(&job.reason)
        ))));
    }
    for submission in &snapshot.submissions {
        let line = format!(
            "on chain: job {} {}  {}",
            short_id(&submission.job.0),
            submission.state,
            details(&submission.state, &submission.text)
        );
        lines.push(Line::from(strip_control_chars(&line)));
    }
    if snapshot.jobs.is_empty() && snapshot.ended_jobs.is_empty() {
        lines.push(Line::from(dim("no jobs yet")));
    }
    if !snapshot.shares.is_empty() {
        lines.push(Line::from(dim(format!(
            "{:16} {:16} {:30} state",
            "model", "node", "segments"
        ))));
        lines.extend(layers::lines(&snapshot.shares).into_iter().map(Line::from));
    }
    lines
}

/// Renders one row per kind of work. A job with more groups than columns wraps onto further rows.
fn grid(job: &JobEntry, unit: JobUnit, items: &[ItemEntry], width: u16) -> Vec<Line<'static>> {
    let columns = u32::from(width.saturating_sub(LABEL_WIDTH).max(1));
    let mut lines = Vec::new();
    let mut first_group = 0;
    while first_group < job.groups && !items.is_empty() {
        let end_group = job.groups.min(first_group.saturating_add(columns));
        for kind in WorkKind::ALL
            .into_iter()
            .filter(|kind| unit.shows(kind.name()))
        {
            let mut cells = vec![dim(format!(
                "{:<w$}",
                kind.name(),
                w = usize::from(LABEL_WIDTH)
            ))];
            let row = items.iter().filter(|item| {
                item.kind == kind.code() && (first_group..end_group).contains(&item.group)
            });
            cells.extend(row.map(cell));
            lines.push(Line::from(cells));
        }
        first_group = end_group;
    }
    lines
}

/// Returns the coloured symbol for a work item's phase, as explained by [`legend`].
fn cell(item: &ItemEntry) -> Span<'static> {
    let phase = ItemPhase::from_code(item.phase).unwrap_or(ItemPhase::Blocked);
    let (symbol, color) = match phase {
        _ if item.disputed => ('!', Color::Red),
        ItemPhase::Blocked => ('·', Color::DarkGray),
        ItemPhase::Ready if item.tries > 0 => ('o', Color::Yellow),
        ItemPhase::Ready => ('o', Color::Reset),
        ItemPhase::Leased => (
            char::from_digit((item.permille / 100).min(9), 10).unwrap_or('9'),
            Color::Cyan,
        ),
        ItemPhase::Checking => ('?', Color::Blue),
        ItemPhase::Accepted => ('█', Color::Green),
    };
    Span::styled(symbol.to_string(), Style::new().fg(color))
}

/// Returns the bottom line: the key to the grid's symbols, or the error if the last refresh failed.
fn legend(state: &TopState) -> Line<'static> {
    match &state.error {
        Some(error) => Line::from(Span::styled(
            format!("trying again: {}", strip_control_chars(error)),
            Style::new().fg(Color::Red),
        )),
        None => Line::from(dim("· blocked  o ready  0-9 running (tenths done)  ? \
                                checking  █ accepted  ! disputed   q quit")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::cluster::monitor::health::Health;
    use crate::cli::cluster::monitor::health::tests::{overview, quiet_status};
    use obelysk_wire::{BlobRef, Status};
    use std::time::{Duration, Instant};

    fn status(accepted: u64) -> Status {
        Status {
            nodes: [1, 2, 0, 1, 0],
            jobs: [1, 0, 0, 3, 0],
            events: [accepted, 1, 0, 0, 0, 2, 1],
            core_us: [accepted * 1_500_000, 0, 0, 0],
            ..quiet_status()
        }
    }

    fn worker(node: u32, busy: bool, state: NodeState) -> WorkerEntry {
        WorkerEntry {
            node,
            id: [1; 32],
            name: format!("rack\u{1b}-{node}"),
            state: state as u8,
            cores: 4,
            accepted: 7,
            core_us: 2_500_000,
            busy,
            epoch: 1,
            job: [0xab; 32],
            kind: WorkKind::Prove.code(),
            group: 1,
            permille: 450,
        }
    }

    fn job(groups: u32) -> (JobEntry, Vec<ItemEntry>) {
        let entry = JobEntry {
            job: [0xab; 32],
            model: [2; 32],
            groups,
            state: JobState::Running as u8,
            submitted_unix_s: 1,
            ended_unix_s: 0,
            accepted: [groups, groups, 1, 0],
            core_us: [0; 4],
            left_ms: 95_000,
            proof: BlobRef::of(&[]),
            reason: String::new(),
        };
        let item = |kind: WorkKind, group, phase: ItemPhase, permille| ItemEntry {
            kind: kind.code(),
            group,
            phase: phase as u8,
            node: 1,
            permille,
            disputed: kind == WorkKind::Prove && group == 3,
            tries: 0,
        };
        let items = (0..groups).flat_map(|group| {
            let prove = match group {
                0 => (ItemPhase::Accepted, 0),
                1 => (ItemPhase::Leased, 450),
                2 => (ItemPhase::Checking, 0),
                _ => (ItemPhase::Ready, 0),
            };
            [
                item(WorkKind::Forward, group, ItemPhase::Accepted, 0),
                item(WorkKind::Commit, group, ItemPhase::Accepted, 0),
                item(WorkKind::Prove, group, prove.0, prove.1),
                item(WorkKind::Open, group, ItemPhase::Blocked, 0),
            ]
        });
        (entry, items.collect())
    }

    fn sample_state(groups: u32) -> TopState {
        let now = Instant::now();
        let snapshot = |taken_at, accepted| Snapshot {
            taken_at,
            status: status(accepted),
            shares: Vec::new(),
            workers: vec![
                worker(1, false, NodeState::Quarantined),
                worker(2, true, NodeState::Here),
            ],
            jobs: vec![job(groups)],
            ended_jobs: Vec::new(),
            health: Health::new(
                &status(accepted),
                &[],
                overview(0, serde_json::json!({ "live": false })),
            ),
            submissions: Vec::new(),
        };
        TopState {
            latest: Some(snapshot(now + Duration::from_secs(2), 14)),
            previous: Some(snapshot(now, 10)),
            error: None,
        }
    }

    #[test]
    fn the_view_shows_nodes_work_items_rates_and_time_left() {
        let text = render_text(&sample_state(5));
        for part in [
            "cluster c1c1c1c1",
            "1 away, 2 here, 1 quarantined",
            "coordinators 2 of 3 live, none may be lost",
            "! coordinator c3 is away",
            "memory cache 1.00 MiB",
            "4 wanted",
            "12.5 core-seconds queued",
            "14 accepted, 1 redone, 2 lost, 1 quarantined",
            "2.0 items/s · 4 cores busy",
            "job abababab  running  55 %  1 min 35 s left",
            "forward  █████",
            "prove    █4?!o",
            "open     ·····",
            "rack -2",
            "prove/1",
            "████······  45 %",
        ] {
            assert!(text.contains(part), "`{part}` is not in\n{text}");
        }
        let busy = text.find("rack -2");
        let quarantined = text.find("rack -1");
        assert!(
            busy < quarantined,
            "busy nodes must be listed first:\n{text}"
        );
        assert!(!text.contains('\u{1b}') && !text.contains("no problems"));
    }

    #[test]
    fn a_job_with_layer_groups_has_no_open_row() {
        let mut state = sample_state(5);
        assert!(render_text(&state).contains(", 5 segments"));
        let snapshot = state.latest.as_mut().expect("a snapshot");
        let id = obelysk_net::identity::Id(snapshot.jobs[0].0.job);
        let overview = snapshot.health.overview.as_mut().expect("an overview");
        overview.jobs_with_groups.push(id);
        let text = render_text(&state);
        assert!(
            text.contains(", 5 layer groups") && text.contains("prove    █4?!o"),
            "{text}"
        );
        assert!(!text.contains("open     "), "{text}");
    }

    #[test]
    fn wide_jobs_wrap_and_small_screens_do_not_panic() {
        let text = render_text(&sample_state(150));
        assert_eq!(text.matches("forward").count(), 2, "{text}");
        for (width, height) in [(1, 1), (20, 3), (300, 80)] {
            let mut terminal = Terminal::new(TestBackend::new(width, height)).expect("made");
            terminal
                .draw(|frame| draw(frame, &sample_state(150)))
                .expect("drawn");
        }
    }

    #[test]
    fn an_error_is_shown_together_with_the_last_snapshot() {
        let mut state = sample_state(5);
        state.error = Some("no answer".to_owned());
        let text = render_text(&state);
        assert!(
            text.contains("trying again: no answer") && text.contains("cluster c1c1c1c1"),
            "{text}"
        );
        let text = render_text(&TopState {
            error: Some("no answer".to_owned()),
            ..TopState::default()
        });
        assert_eq!(text.trim(), "no answer");
    }
}
