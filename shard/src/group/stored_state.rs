//! Stores the hidden state that enters a segment, from which its witness can be recomputed.
//!
//! In a long text, a pass changes only a few token blocks. Its state shares the others with an
//! earlier state, so that all passes of a layer take about the memory of one state.

use std::borrow::Cow;
use std::sync::Arc;

/// Number of values that are shared as a unit: one channel of a long text's token block.
const RUN_LEN: usize = 512;

pub(super) enum StoredState {
    Whole(Arc<Vec<i32>>),
    Runs(Vec<Arc<[i32]>>),
}

impl StoredState {
    pub(crate) fn values(&self) -> Cow<'_, [i32]> {
        match self {
            Self::Whole(values) => values.as_slice().into(),
            Self::Runs(runs) => runs.concat().into(),
        }
    }

    /// Splits the state into runs, and shares those that `earlier` has at the same position.
    pub(crate) fn share_with(&mut self, earlier: &Self) {
        let earlier = match earlier {
            Self::Whole(_) => &[][..],
            Self::Runs(runs) => runs,
        };
        let share = |(i, run): (usize, &[i32])| match earlier.get(i) {
            Some(shared) if **shared == *run => shared.clone(),
            _ => run.into(),
        };
        *self = Self::Runs(
            self.values()
                .chunks(RUN_LEN)
                .enumerate()
                .map(share)
                .collect(),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_runs_are_stored_again() {
        let mut values: Vec<i32> = (0..3 * RUN_LEN as i32).collect();
        let mut first = StoredState::Whole(Arc::new(values.clone()));
        first.share_with(&StoredState::Whole(Arc::default()));
        values[RUN_LEN + 7] = -1;
        values.push(5);
        let mut second = StoredState::Whole(Arc::new(values.clone()));
        second.share_with(&first);
        assert_eq!(second.values(), values);
        let StoredState::Runs(runs) = &second else {
            panic!("not split")
        };
        assert!(runs.iter().map(Arc::strong_count).eq([2, 1, 2, 1]));
    }
}
