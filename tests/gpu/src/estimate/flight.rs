//! Replays tasks that were recorded one after the other, as if several host threads had run them at
//! once on one queue of a GPU.

use obelysk_cuda::estimate::TimeRange;

/// One step of a task.
#[derive(Clone, Copy)]
pub(super) enum Step {
    /// The host is busy for this many seconds.
    Host(f64),
    /// Work joins the queue.
    Queue(TimeRange),
    /// The host waits for the work that is queued now, also that of other tasks.
    Wait,
}

/// The steps of each task, with their phases.
#[derive(Clone)]
pub(super) struct Flight {
    threads: usize,
    tasks: Vec<Vec<(&'static str, Step)>>,
}

impl Flight {
    pub(super) const fn new(threads: usize) -> Self {
        Self {
            threads,
            tasks: Vec::new(),
        }
    }

    pub(super) fn start_task(&mut self) {
        self.tasks.push(Vec::new());
    }

    pub(super) fn push(&mut self, phase: &'static str, step: Step) {
        if let Some(task) = self.tasks.last_mut() {
            task.push((phase, step));
        }
    }

    /// Runs the steps in the order of their times, which `end` takes from their ranges. Reports each
    /// idle time of the GPU with the phase that ends it, and returns the backlog after the last task.
    pub(super) fn replay(
        &self,
        backlog: TimeRange,
        end: fn(TimeRange) -> f64,
        on_idle: &mut dyn FnMut(&'static str, f64),
    ) -> f64 {
        let mut tasks = self.tasks.iter().map(|task| task.iter());
        let first_tasks = tasks.by_ref().take(self.threads);
        let mut threads: Vec<_> = first_tasks.map(|steps| (0.0_f64, steps)).collect();
        let mut busy_until = end(backlog);
        let mut now = 0.0;
        let mut last_phase = None;
        while let Some(next) =
            (0..threads.len()).min_by(|&a, &b| threads[a].0.total_cmp(&threads[b].0))
        {
            let (clock, steps) = &mut threads[next];
            now = *clock;
            let Some(&(phase, step)) = steps.next() else {
                match tasks.next() {
                    Some(task) => *steps = task,
                    None => drop(threads.remove(next)),
                }
                continue;
            };
            last_phase = Some(phase);
            match step {
                Step::Host(seconds) => *clock += seconds,
                Step::Wait => *clock = now.max(busy_until),
                Step::Queue(time) => {
                    on_idle(phase, (now - busy_until).max(0.0));
                    busy_until = now.max(busy_until) + end(time);
                }
            }
        }
        if let Some(phase) = last_phase {
            on_idle(phase, (now - busy_until).max(0.0));
        }
        (busy_until - now).max(0.0)
    }
}
