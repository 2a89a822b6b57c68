//! Splits groups into contiguous runs over machines of different speeds, so that the last machine
//! finishes as early as possible. Pure, and uses only integer arithmetic.

/// The speed and memory of one machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Machine {
    /// Work per unit of time; 0 is treated as 1.
    pub(super) speed: u64,
    /// Memory; 0 means unknown and is treated as sufficient.
    pub(super) memory: u64,
}

/// The resource requirements of one group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Load {
    /// Amount of work.
    pub(super) cost: u64,
    /// Memory needed; 0 when it is not known.
    pub(super) memory: u64,
}

/// Returns whether a group fits in a machine's memory.
pub(super) const fn fits_in_memory(machine: Machine, load: Load) -> bool {
    machine.memory == 0 || load.memory <= machine.memory
}

/// Assigns each group to a machine. Groups form contiguous runs in machine order, chosen so
/// that the last machine finishes as early as that order allows (linear partition by bisection).
///
/// A group that does not fit in a machine's memory ends that machine's run. If it fits no later
/// machine, it goes to the fastest machine that it fits, or gets `None` if there is no such
/// machine.
pub(super) fn partition(loads: &[Load], machines: &[Machine]) -> Vec<Option<usize>> {
    let total = loads.iter().map(|load| u128::from(load.cost)).sum::<u128>();
    // Time in units of 1/2^20, so that small costs on fast machines do not vanish.
    let mut low = 0;
    let mut high = (total << 20).max(1);
    while low < high {
        let middle = low + (high - low) / 2;
        if assign_runs(loads, machines, middle)
            .iter()
            .all(Option::is_some)
        {
            high = middle;
        } else {
            low = middle + 1;
        }
    }
    let mut assignments = assign_runs(loads, machines, high);
    for (assignment, load) in assignments
        .iter_mut()
        .zip(loads)
        .filter(|(assignment, _)| assignment.is_none())
    {
        let candidates = machines
            .iter()
            .enumerate()
            .filter(|(_, machine)| fits_in_memory(**machine, *load));
        *assignment = candidates
            .max_by_key(|(i, machine)| (machine.speed, usize::MAX - i))
            .map(|(i, _)| i);
    }
    assignments
}

/// Greedily builds runs that each take at most `time_limit`, which is scaled by `2^20`. Groups
/// that are left over get `None`.
fn assign_runs(loads: &[Load], machines: &[Machine], time_limit: u128) -> Vec<Option<usize>> {
    let mut assignments = vec![None; loads.len()];
    let mut next_group = 0;
    for (i, machine) in machines.iter().enumerate() {
        // Saturation is harmless: any capacity above the total load gives the same result.
        let capacity = time_limit.saturating_mul(u128::from(machine.speed.max(1)));
        let mut used: u128 = 0;
        while let Some(load) = loads.get(next_group) {
            used += u128::from(load.cost) << 20;
            if used > capacity || !fits_in_memory(*machine, *load) {
                break;
            }
            assignments[next_group] = Some(i);
            next_group += 1;
        }
    }
    assignments
}

#[cfg(test)]
mod tests {
    use obelysk_test_support::SplitMix64;

    use super::*;

    fn loads(costs: &[u64]) -> Vec<Load> {
        costs.iter().map(|&cost| Load { cost, memory: 0 }).collect()
    }

    fn machines(speeds: &[u64]) -> Vec<Machine> {
        speeds
            .iter()
            .map(|&speed| Machine { speed, memory: 0 })
            .collect()
    }

    /// Returns the time at which the last machine finishes.
    fn makespan(loads: &[Load], machines: &[Machine], assignments: &[Option<usize>]) -> f64 {
        let total_cost = |i: usize| {
            loads
                .iter()
                .zip(assignments)
                .filter(|(_, assignment)| **assignment == Some(i))
                .map(|(l, _)| l.cost)
                .sum::<u64>()
        };
        machines
            .iter()
            .enumerate()
            .map(|(i, m)| total_cost(i) as f64 / m.speed as f64)
            .fold(0.0, f64::max)
    }

    /// Returns the optimal makespan by trying every way to cut the list.
    fn optimal_makespan(loads: &[Load], machines: &[Machine]) -> f64 {
        fn best_from(loads: &[Load], machines: &[Machine], from: usize, i: usize) -> f64 {
            if i + 1 == machines.len() {
                return loads[from..].iter().map(|l| l.cost).sum::<u64>() as f64
                    / machines[i].speed as f64;
            }
            let run_time = |to: usize| {
                loads[from..to].iter().map(|l| l.cost).sum::<u64>() as f64
                    / machines[i].speed as f64
            };
            (from..=loads.len())
                .map(|to| run_time(to).max(best_from(loads, machines, to, i + 1)))
                .fold(f64::INFINITY, f64::min)
        }
        best_from(loads, machines, 0, 0)
    }

    #[test]
    fn runs_are_contiguous_and_minimise_the_makespan() {
        let mut random = SplitMix64::new(7);
        let mut next = |bound| random.below(bound);
        for _ in 0..300 {
            let group_loads = loads(&(0..1 + next(7)).map(|_| 1 + next(50)).collect::<Vec<_>>());
            let fleet = machines(&(0..1 + next(3)).map(|_| 1 + next(20)).collect::<Vec<_>>());
            let assignments = partition(&group_loads, &fleet);
            assert!(
                assignments.iter().all(Option::is_some) && assignments.is_sorted(),
                "{group_loads:?} {fleet:?} {assignments:?}"
            );
            let actual = makespan(&group_loads, &fleet, &assignments);
            let best = optimal_makespan(&group_loads, &fleet);
            assert!(
                actual <= best * 1.000_01,
                "{group_loads:?} {fleet:?}: {actual} where {best} is possible"
            );
        }
    }

    #[test]
    fn assignments_respect_speed_and_memory() {
        let assignments = partition(&loads(&[10; 21]), &machines(&[20, 1]));
        assert_eq!(
            assignments
                .iter()
                .filter(|assignment| **assignment == Some(1))
                .count(),
            1
        );
        let mut group_loads = loads(&[10; 4]);
        group_loads[2].memory = 100;
        let fleet = [
            Machine {
                speed: 10,
                memory: 50,
            },
            Machine {
                speed: 1,
                memory: 200,
            },
        ];
        assert_eq!(partition(&group_loads, &fleet)[2], Some(1));
        assert_eq!(partition(&group_loads, &[fleet[0]])[2], None);
        assert!(partition(&[], &fleet).is_empty());
        assert_eq!(
            partition(&loads(&[0, 0]), &machines(&[1, 1])),
            [Some(0), Some(0)]
        );
        let huge = partition(&loads(&[u64::MAX; 3]), &machines(&[u64::MAX, 1]));
        assert!(huge.iter().all(Option::is_some));
    }
}
