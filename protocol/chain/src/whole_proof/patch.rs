//! Shortens a program to its differences from the previous one in the same call. Many layers of a
//! model differ only in a few felts. The contract restores the program before it checks its hash.

use crate::Felt;

/// Each change begins with the numbers of felts to copy and to replace.
const CHANGE_FELTS: usize = 2;

/// Returns the patch that turns `previous` into `program`, or `program` itself if that is no longer.
pub(crate) fn shorten(program: &[Felt], previous: &[Felt]) -> Vec<Felt> {
    let equal_from = |at: usize| {
        let pairs = program[at..].iter().zip(previous.iter().skip(at));
        pairs.take_while(|(own, other)| own == other).count()
    };
    // No program begins with 0.
    let mut patch = vec![Felt::ZERO];
    let mut at = 0;
    while at < program.len() {
        let copied = equal_from(at);
        let start = at + copied;
        at = (start..program.len())
            .find(|&next| equal_from(next) > CHANGE_FELTS)
            .unwrap_or(program.len());
        patch.extend([Felt::from(copied), Felt::from(at - start)]);
        patch.extend(&program[start..at]);
    }
    if patch.len() < program.len() {
        patch
    } else {
        program.to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_runs_of_equal_felts_are_copied() {
        let felts = |numbers: &[u8]| numbers.iter().map(|&n| Felt::from(n)).collect::<Vec<_>>();
        let previous = felts(&[1; 12]);
        let program = felts(&[1, 1, 1, 1, 7, 1, 8, 1, 1, 1, 1, 1, 9]);
        assert_eq!(
            shorten(&program, &previous),
            felts(&[0, 4, 3, 7, 1, 8, 5, 1, 9])
        );
        assert_eq!(shorten(&previous[..9], &previous), felts(&[0, 9, 0]));
        assert_eq!(shorten(&program, &[]), program);
    }
}
