//! Regular expressions that match in linear time, whatever the pattern is.
//!
//! A pattern is compiled to a full deterministic automaton (DFA), which takes exactly one transition
//! per character. Patterns whose DFA would be too large are rejected. All limits are constants, so
//! every replica reaches the same decision.
//!
//! Characters that no part of the pattern distinguishes share one symbol, which is a byte. So
//! `\p{L}{1,100}` needs a hundred states. An automaton over UTF-8 would need twenty thousand.
//!
//! The cost of compiling is measured in steps, each of which takes at most 10 ns. Unlike elapsed
//! time, the number of steps depends only on the pattern.

use std::collections::HashMap;

use pyo3::prelude::*;
use pyo3::types::PyString;
use regex_automata::dfa::{Automaton, StartKind, dense};
use regex_automata::nfa::thompson::{self, WhichCaptures};
use regex_automata::util::primitives::StateID;
use regex_automata::util::start;
use regex_automata::{Anchored, MatchKind};
use regex_syntax::hir::{Class, ClassBytes, ClassBytesRange, ClassUnicode, Hir, Repetition};

use crate::java_syntax::{Node, Syntax, parse, parse_class};

const MAX_CHARACTERS: usize = 4_096;
/// The size of a transition in the automaton.
const TRANSITION_BYTES: usize = 4;
const TOO_LARGE: &str = "the compiled pattern would be too large: use fewer or smaller repetitions";
const TOO_SLOW: &str = "it takes too long to compile: use fewer classes and smaller repetitions";

/// A pattern that must match the whole text, like `String.matches` in Java.
#[pyclass(frozen, module = "quiesce_core._native")]
pub struct Pattern {
    automaton: dense::DFA<Vec<u32>>,
    start: StateID,
    symbols: Symbols,
}

#[pymethods]
impl Pattern {
    /// Returns whether the whole text matches.
    fn matches(&self, text: &Bound<'_, PyString>) -> bool {
        let mut state = self.start;
        for ch in text.to_string_lossy().chars() {
            state = self.automaton.next_state(state, self.symbols.lookup(ch));
            if self.automaton.is_dead_state(state) {
                return false;
            }
        }
        self.automaton
            .is_match_state(self.automaton.next_eoi_state(state))
    }
}

/// Compiles a pattern with the GIL released.
///
/// Args:
/// * `max_bytes`: the maximum size of the automaton.
/// * `max_steps`: give up if the cost exceeds this. With None, only `max_bytes` limits the cost.
///
/// Returns the pattern or the reason why it cannot be used, and the number of steps. If that number
/// is at most `max_steps`, the limit had no effect on the result.
#[pyfunction]
pub fn build_pattern<'py>(
    text: &Bound<'py, PyString>,
    max_bytes: usize,
    max_steps: Option<usize>,
) -> PyResult<(Bound<'py, PyAny>, usize)> {
    let py = text.py();
    let text = text.to_string_lossy();
    let mut steps = 0;
    let max_steps = max_steps.unwrap_or(usize::MAX);
    let result = match py.detach(|| compile(&text, max_bytes, max_steps, &mut steps)) {
        Ok(pattern) => Bound::new(py, pattern)?.into_any(),
        Err(reason) => PyString::new(py, &reason).into_any(),
    };
    Ok((result, steps))
}

/// Compiles a pattern in four stages: syntax tree, symbol table, NFA and DFA.
///
/// Each stage adds its estimated cost to `steps`, even if it fails. The pattern length bounds the cost
/// of parsing, and the later stages must fit within `max_steps`. `max_bytes` limits the DFA size.
/// The error is a message for the user.
fn compile(
    text: &str,
    max_bytes: usize,
    max_steps: usize,
    steps: &mut usize,
) -> Result<Pattern, String> {
    if text.chars().count() > MAX_CHARACTERS {
        return Err(format!("it is longer than {MAX_CHARACTERS} characters"));
    }
    let Syntax {
        root,
        mut sets,
        has_word_boundary,
    } = parse(text, steps)?;

    // Map the characters to one-byte symbols. `\b` needs the word characters as an additional set.
    if has_word_boundary {
        sets.push(parse_class(r"[\p{L}\p{Nd}\p{Mn}_]")?);
    }
    let ranges: usize = sets.iter().map(|set| set.ranges().len()).sum();
    *steps += ranges * (20 + sets.len() / 32) + 100 * sets.len();
    if *steps > max_steps {
        return Err(TOO_SLOW.into());
    }
    let symbols = Symbols::new(&sets, has_word_boundary)?;

    let config = thompson::Config::new()
        .utf8(false)
        .nfa_size_limit(Some(2 * max_bytes))
        .which_captures(WhichCaptures::None);
    let nfa = thompson::Compiler::new()
        .configure(config)
        .build_from_hir(&build_hir(&root, &symbols));
    *steps += nfa.as_ref().map_or(2 * max_bytes, |nfa| nfa.memory_usage());
    let nfa = nfa.map_err(|_| TOO_LARGE)?;

    // Building the DFA can only be limited by size, so convert the remaining steps to bytes. Each
    // transition costs a visit to the NFA states that are active before and after it.
    let (width, _) = measure_width(&root, &symbols, true);
    let transition_steps = 20 + width.min(nfa.memory_usage() / 32);
    let affordable_transitions = max_steps.saturating_sub(*steps) / transition_steps;
    let allowed_bytes = max_bytes.min(affordable_transitions.saturating_mul(TRANSITION_BYTES));
    let config = dense::Config::new()
        .start_kind(StartKind::Anchored)
        // With the default, the first branch that matches would hide longer matches of other
        // branches.
        .match_kind(MatchKind::All)
        .accelerate(false)
        .dfa_size_limit(Some(allowed_bytes))
        .determinize_size_limit(Some(2 * max_bytes));
    let automaton = dense::Builder::new().configure(config).build_from_nfa(&nfa);
    let bytes = automaton
        .as_ref()
        .map_or(max_bytes, dense::DFA::memory_usage);
    *steps += bytes / TRANSITION_BYTES * transition_steps;
    if *steps > max_steps {
        return Err(TOO_SLOW.into());
    }

    let automaton = automaton.map_err(|_| TOO_LARGE)?;
    let start = automaton
        .start_state(&start::Config::new().anchored(Anchored::Yes))
        .map_err(|error| error.to_string())?;
    Ok(Pattern {
        automaton,
        start,
        symbols,
    })
}

/// Returns (width, length) for a syntax node, to estimate the cost of building the DFA.
///
/// The width is an upper bound on the node's NFA states that can be active at the same time. The
/// length is the number of characters that the node matches, or None if that varies.
/// `has_one_start` is true if the node can only start matching at one offset of the input.
fn measure_width(node: &Node, symbols: &Symbols, has_one_start: bool) -> (usize, Option<usize>) {
    match node {
        // The engine searches the ranges of a set one by one.
        Node::Set(set) => (2 + symbols.sets[*set].ranges().len() / 4, Some(1)),
        Node::Look(_) => (2, Some(0)),
        Node::Concat(nodes) => nodes.iter().fold((1, Some(0)), |(width, length), node| {
            let (next_width, next_length) =
                measure_width(node, symbols, has_one_start && length.is_some());
            let length = length.zip(next_length).and_then(|(a, b)| a.checked_add(b));
            (width.saturating_add(next_width), length)
        }),
        Node::Alternation(nodes) => nodes
            .iter()
            .map(|node| measure_width(node, symbols, has_one_start))
            .reduce(|(width, length), (next_width, next_length)| {
                let common_length = length.filter(|_| length == next_length);
                (width.saturating_add(next_width), common_length)
            })
            .unwrap_or((1, None)),
        Node::Repeat(node, min, max) => {
            let (width, length) = measure_width(node, symbols, false);
            let copies = match length {
                // Fixed-length repetitions, as in `.{1,1000}`, overlap only at their boundaries.
                Some(1..) if has_one_start => 2,
                _ => max.unwrap_or(*min).max(1) as usize,
            };
            let length = length.filter(|_| *max == Some(*min));
            (
                width.saturating_add(2).saturating_mul(copies),
                length.and_then(|length| length.checked_mul(*min as usize)),
            )
        }
    }
}

/// Converts a syntax tree to the `regex` crate's representation, with symbols instead of characters.
fn build_hir(node: &Node, symbols: &Symbols) -> Hir {
    let all = |nodes: &[Node]| nodes.iter().map(|node| build_hir(node, symbols)).collect();
    match node {
        Node::Set(set) => Hir::class(Class::Bytes(symbols.sets[*set].clone())),
        Node::Look(look) => Hir::look(*look),
        Node::Concat(nodes) => Hir::concat(all(nodes)),
        Node::Alternation(nodes) => Hir::alternation(all(nodes)),
        Node::Repeat(node, min, max) => Hir::repetition(Repetition {
            min: *min,
            max: *max,
            greedy: true,
            sub: Box::new(build_hir(node, symbols)),
        }),
    }
}

/// Maps characters to symbols.
struct Symbols {
    ascii: [u8; 128],
    /// (first character, symbol), ascending. Each symbol applies up to the next item.
    from: Vec<(u32, u8)>,
    /// The symbols of each set of the pattern.
    sets: Vec<ClassBytes>,
}

impl Symbols {
    /// Assigns one symbol (a byte) to each group of characters that belong to exactly the same `sets`.
    /// Fails if there are more groups than bytes.
    ///
    /// With `has_word_boundary`, the last set contains the word characters. Their symbols are bytes
    /// that the regex engine also treats as word characters, so that `\b` works on symbols.
    fn new(sets: &[ClassUnicode], has_word_boundary: bool) -> Result<Self, String> {
        // (code point, set number) for every point where a range of a set starts or ends.
        let mut changes: Vec<(u32, usize)> = Vec::new();
        for (number, set) in sets.iter().enumerate() {
            for range in set.iter() {
                changes.push((range.start() as u32, number));
                changes.push((range.end() as u32 + 1, number));
            }
        }
        changes.sort_unstable();

        let is_word_byte =
            |byte: &u8| has_word_boundary && (byte.is_ascii_alphanumeric() || *byte == b'_');
        let mut word_symbols = (0..=u8::MAX).filter(is_word_byte);
        let mut other_symbols = (0..=u8::MAX).filter(|byte| !is_word_byte(byte));
        let mut symbol_by_membership: HashMap<Vec<u64>, u8> = HashMap::new();
        let mut symbol_sets = vec![ClassBytes::empty(); sets.len()];

        // Sweep over these points in order. `membership` is a bitmap of the sets that contain the
        // code point `at`, and each distinct bitmap gets a new symbol.
        let mut membership = vec![0u64; sets.len().div_ceil(64)];
        let mut from = Vec::new();
        let mut changes = changes.into_iter().peekable();
        let mut at = 0;
        loop {
            while let Some((_, set)) = changes.next_if(|(code_point, _)| *code_point == at) {
                membership[set / 64] ^= 1 << (set % 64);
            }
            let is_in = |set: usize| membership[set / 64] >> (set % 64) & 1 == 1;
            let symbol = match symbol_by_membership.get(&membership) {
                Some(symbol) => *symbol,
                None => {
                    let free = if has_word_boundary && is_in(sets.len() - 1) {
                        word_symbols.next()
                    } else {
                        other_symbols.next()
                    };
                    let symbol = free.ok_or("it uses too many distinct characters or classes")?;
                    symbol_by_membership.insert(membership.clone(), symbol);
                    for (number, set) in symbol_sets.iter_mut().enumerate() {
                        if is_in(number) {
                            set.push(ClassBytesRange::new(symbol, symbol));
                        }
                    }
                    symbol
                }
            };
            from.push((at, symbol));
            match changes.peek() {
                Some((code_point, _)) => at = *code_point,
                None => break,
            }
        }

        let mut symbols = Symbols {
            ascii: [0; 128],
            from,
            sets: symbol_sets,
        };
        for ch in 0..128u8 {
            symbols.ascii[ch as usize] = symbols.search(ch as u32);
        }
        Ok(symbols)
    }

    fn lookup(&self, ch: char) -> u8 {
        match self.ascii.get(ch as usize) {
            Some(symbol) => *symbol,
            None => self.search(ch as u32),
        }
    }

    fn search(&self, ch: u32) -> u8 {
        self.from[self.from.partition_point(|(from, _)| *from <= ch) - 1].1
    }
}
