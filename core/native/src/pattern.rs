//! Regular expressions with a matching time that is linear in the length of the text, for every
//! pattern.
//!
//! A pattern becomes a complete deterministic automaton, which needs exactly one step for each
//! character. Patterns with a too large automaton are refused. All limits are constants, so every
//! replica decides the same.
//!
//! Characters that no part of the pattern distinguishes share one symbol, which is a byte. So
//! `\p{L}{1,100}` needs a hundred states. An automaton over UTF-8 would need twenty thousand.
//!
//! The work of compiling is counted in steps. A step takes 10 ns at most. Their number depends on
//! the text alone.

use std::collections::HashMap;

use pyo3::prelude::*;
use pyo3::types::PyString;
use regex_automata::dfa::{dense, Automaton, StartKind};
use regex_automata::nfa::thompson::{self, WhichCaptures};
use regex_automata::util::primitives::StateID;
use regex_automata::util::start;
use regex_automata::{Anchored, MatchKind};
use regex_syntax::hir::{Class, ClassBytes, ClassBytesRange, ClassUnicode, Hir, Repetition};

use crate::java_syntax::{parse, parse_class, Node, Syntax};

const MAX_CHARACTERS: usize = 4_096;
/// The size of a transition in the automaton.
const TRANSITION_BYTES: usize = 4;
const TOO_LARGE: &str = "its automaton would be too large: use fewer or smaller repetitions";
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

/// Compiles a pattern, without the interpreter lock.
///
/// Args:
/// * `max_bytes`: the maximum size of the automaton.
/// * `max_steps`: give up if the work exceeds this. None: only `max_bytes` limits the work.
///
/// Returns the pattern or the reason why it cannot be used, and the number of steps. If that number
/// is at most `max_steps`, the limit had no effect on the result.
#[pyfunction]
pub fn build_pattern<'py>(
    text: &Bound<'py, PyString>,
    max_bytes: usize,
    max_steps: Option<usize>,
) -> PyResult<(Bound<'py, PyAny>, usize)> {
    let (py, text) = (text.py(), text.to_string_lossy());
    let mut steps = 0;
    let max_steps = max_steps.unwrap_or(usize::MAX);
    let result = match py.detach(|| compile(&text, max_bytes, max_steps, &mut steps)) {
        Ok(pattern) => Bound::new(py, pattern)?.into_any(),
        Err(reason) => PyString::new(py, &reason).into_any(),
    };
    Ok((result, steps))
}

/// Adds the work of each stage to `steps`. The length of the text bounds the work of the parser.
/// Each later stage begins only if the steps that are left allow it.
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
        words,
    } = parse(text, steps)?;
    if words {
        sets.push(parse_class(r"[\p{L}\p{Nd}\p{Mn}_]")?);
    }
    let ranges: usize = sets.iter().map(|set| set.ranges().len()).sum();
    *steps += ranges * (20 + sets.len() / 32) + 100 * sets.len();
    if *steps > max_steps {
        return Err(TOO_SLOW.into());
    }
    let symbols = Symbols::new(&sets, words)?;
    let config = thompson::Config::new()
        .utf8(false)
        .nfa_size_limit(Some(2 * max_bytes))
        .which_captures(WhichCaptures::None);
    let nfa = thompson::Compiler::new()
        .configure(config)
        .build_from_hir(&build_hir(&root, &symbols));
    *steps += nfa.as_ref().map_or(2 * max_bytes, |nfa| nfa.memory_usage());
    let nfa = nfa.map_err(|_| TOO_LARGE)?;
    // To compute a transition, the engine visits the active states before and after it.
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

/// Returns an upper bound for the states of a node that are active at the same time, and the length
/// of its matches if all have the same.
///
/// `has_one_start`: all matches of the node begin at the same character of the text.
fn measure_width(node: &Node, symbols: &Symbols, has_one_start: bool) -> (usize, Option<usize>) {
    match node {
        // The engine searches the ranges of a set one by one.
        Node::Set(set) => (2 + symbols.sets[*set].ranges().len() / 4, Some(1)),
        Node::Look(_) => (2, Some(0)),
        Node::Concat(nodes) => nodes.iter().fold((1, Some(0)), |(width, length), node| {
            let next = measure_width(node, symbols, has_one_start && length.is_some());
            let length = length.zip(next.1).and_then(|(a, b)| a.checked_add(b));
            (width.saturating_add(next.0), length)
        }),
        Node::Alternation(nodes) => nodes
            .iter()
            .map(|node| measure_width(node, symbols, has_one_start))
            .reduce(|a, b| (a.0.saturating_add(b.0), a.1.filter(|_| a.1 == b.1)))
            .unwrap_or((1, None)),
        Node::Repeat(node, min, max) => {
            let (width, length) = measure_width(node, symbols, false);
            let copies = match length {
                // One copy ends where the next one begins, as in `.{1,1000}`.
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

/// Returns the pattern with symbols instead of characters.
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
    /// Gives one symbol to all characters that are in the same sets.
    ///
    /// With `words`, the last set contains the word characters. Their symbols are bytes that the
    /// engine also treats as word characters.
    fn new(sets: &[ClassUnicode], words: bool) -> Result<Self, String> {
        // The characters at which a set starts or ends.
        let mut changes: Vec<(u32, usize)> = Vec::new();
        for (number, set) in sets.iter().enumerate() {
            for range in set.iter() {
                changes.push((range.start() as u32, number));
                changes.push((range.end() as u32 + 1, number));
            }
        }
        changes.sort_unstable();
        let letter = |byte: &u8| words && (byte.is_ascii_alphanumeric() || *byte == b'_');
        let mut letters = (0..=u8::MAX).filter(letter);
        let mut others = (0..=u8::MAX).filter(|byte| !letter(byte));
        let mut symbol_by_membership: HashMap<Vec<u64>, u8> = HashMap::new();
        let mut symbol_sets = vec![ClassBytes::empty(); sets.len()];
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
                    let free = if words && is_in(sets.len() - 1) {
                        letters.next()
                    } else {
                        others.next()
                    };
                    let symbol = free.ok_or("it tells too many characters apart")?;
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
