//! Compiles a set of addresses to a binary search in classic BPF.
//!
//! An address is a key of 32-bit words. The search is a trie with one level for each word, and each level is a binary tree. Consecutive
//! values of the last word become one range, so a block of VIPs costs as much as a single one.

use phalanx_linux::BpfInstruction;

use super::{JEQ, JGE, JGT, LD_MEM, RET, ins, skip_unless, when};

/// A budget that never merges ranges.
pub(super) const EXACT: usize = usize::MAX;

/// Up to this many cases are compared one by one, which takes fewer instructions than splitting them further.
const LINEAR: usize = 4;

/// A program's return values for a match and a mismatch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Verdicts {
    pub(super) hit: u32,
    pub(super) miss: u32,
}

/// One branch of the search at one word of the key.
enum Case {
    /// All keys whose word lies between these two, inclusive, are hits.
    Range(u32, u32),
    /// For this value the code decides by the next word.
    Nested(u32, Vec<BpfInstruction>),
}

/// Code that returns a hit if the first `N` scratch words are one of the sorted, distinct `keys`. Its last instruction returns a miss.
///
/// It has at most `budget` ranges. If the keys need more, it also returns a hit for values between them.
pub(super) fn search<const N: usize>(
    keys: &[[u32; N]],
    budget: usize,
    verdicts: Verdicts,
) -> Vec<BpfInstruction> {
    level(keys, 0, budget, verdicts)
}

fn level<const N: usize>(
    keys: &[[u32; N]],
    word: usize,
    budget: usize,
    verdicts: Verdicts,
) -> Vec<BpfInstruction> {
    let groups: Vec<&[[u32; N]]> = keys.chunk_by(|a, b| a[word] == b[word]).collect();
    let cases: Vec<Case> = if word + 1 < N && groups.len() <= budget {
        let nested = |group: &&[[u32; N]]| {
            Case::Nested(group[0][word], level(group, word + 1, budget / groups.len(), verdicts))
        };
        groups.iter().map(nested).collect()
    } else {
        let values: Vec<u32> = groups.iter().map(|group| group[0][word]).collect();
        ranges(&values, budget)
    };
    let mut code = vec![ins(LD_MEM, 0, 0, word as u32)];
    code.extend(tree(&cases, verdicts));
    code
}

/// Covers the sorted, distinct `values` with at most `budget` ranges, leaving out the widest gaps.
fn ranges(values: &[u32], budget: usize) -> Vec<Case> {
    let gap = |at: &usize| values[*at] - values[at - 1];
    let mut starts: Vec<usize> = (1..values.len()).filter(|at| gap(at) > 1).collect();
    starts.sort_by_key(|at| std::cmp::Reverse(gap(at)));
    starts.truncate(budget - 1);
    starts.extend([0, values.len()]);
    starts.sort_unstable();
    starts.dedup();
    starts.array_windows().map(|&[start, end]| Case::Range(values[start], values[end - 1])).collect()
}

/// Dispatches on the accumulator.
fn tree(cases: &[Case], verdicts: Verdicts) -> Vec<BpfInstruction> {
    if cases.len() > LINEAR {
        let (lower, upper) = cases.split_at(cases.len() / 2);
        let (Case::Range(pivot, _) | Case::Nested(pivot, _)) = upper[0];
        let mut code = when(JGE, pivot, tree(upper, verdicts));
        code.extend(tree(lower, verdicts));
        return code;
    }
    let hit = ins(RET, 0, 0, verdicts.hit);
    let mut code = Vec::new();
    for (at, case) in cases.iter().enumerate() {
        match case {
            &Case::Range(first, last) if first == last => code.extend([ins(JEQ, 0, 1, first), hit]),
            &Case::Range(first, last) => code.extend([ins(JGE, 0, 2, first), ins(JGT, 1, 0, last), hit]),
            Case::Nested(value, nested) if at + 1 < cases.len() => {
                code.extend(when(JEQ, *value, nested.clone()))
            }
            Case::Nested(value, nested) => {
                // The last case shares the miss at the end of its code.
                code.extend(skip_unless(JEQ, *value, nested.len() - 1));
                code.extend(nested);
                return code;
            }
        }
    }
    code.push(ins(RET, 0, 0, verdicts.miss));
    code
}
