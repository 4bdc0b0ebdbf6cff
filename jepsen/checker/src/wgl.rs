//! Searches a linearization of operations that the model and real time allow (Wing and Gong 1993, with the
//! cache of Lowe 2017: the same set of operations in the same state is never continued twice).
//!
//! Some rules shorten the search without changing its result. An operation that fits now and changes nothing
//! is taken immediately. Operations with an unknown outcome are tried last, and equal ones in the order of
//! their invocation. A value that only one write can produce is not overwritten while another operation must
//! still read it.

use std::hash::Hash;
use std::time::Instant;

use fixedbitset::FixedBitSet;
use rustc_hash::FxHashMap;

/// States between two checks of the time limit.
const CLOCK_EVERY: u64 = 4096;

/// Sequential model of an object.
pub(super) trait Model {
    /// The search caches each state that it has reached, so states should be small.
    type State: Clone + Eq + Hash;

    /// State before the first operation.
    fn initial(&self) -> Self::State;

    /// State after `operation`, if its response is possible in `state`.
    fn step(&self, state: &Self::State, operation: usize) -> Option<Self::State>;

    /// Whether `operation` may change the state.
    fn changes(&self, operation: usize) -> bool;

    /// The visible part of `state` that only one operation can produce, so that it never returns after it is
    /// overwritten.
    fn shows(&self, state: &Self::State) -> Option<usize>;

    /// Whether the response to `observer` requires `writer` itself, and not only any write.
    fn mentions(&self, observer: usize, writer: usize) -> bool;
}

/// Time interval of an operation, and constraints on its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Span {
    /// Number of the operation in its model.
    pub(super) operation: usize,
    /// Invocation: the operation took effect later.
    pub(super) invoked: u64,
    /// End: the operation took effect earlier. `None` means that it may never take effect.
    pub(super) ended: Option<u64>,
    /// Whether the operation certainly took effect, with or without a response.
    pub(super) sure: bool,
    /// Operations take effect in the order of their ranks.
    pub(super) rank: Option<u64>,
    /// Visible part of the state that the operation needs.
    pub(super) sees: Option<usize>,
    /// Class of equal operations, for those with an unknown outcome.
    pub(super) class: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Search {
    Linearizable,
    Impossible,
    GivenUp,
}

/// Limits of a search.
#[derive(Clone, Copy, Debug)]
pub(super) struct Budget {
    pub(super) states: u64,
    pub(super) until: Instant,
}

/// Searches a linearization of `spans`, and subtracts the used states from `budget`.
pub(super) fn search<M: Model>(model: &M, spans: &[Span], budget: &mut Budget) -> Search {
    Searcher::new(model, spans).run(budget)
}

/// Linked list of invocations and responses, sorted by time. Node 0 is the head, the last node the end.
#[derive(Debug, Default)]
struct List {
    next: Vec<usize>,
    previous: Vec<usize>,
}

impl List {
    fn new(nodes: usize) -> List {
        List {
            next: (1..=nodes).collect(),
            previous: (0..nodes).map(|node| node.saturating_sub(1)).collect(),
        }
    }

    fn first(&self) -> usize {
        self.next[0]
    }

    fn take(&mut self, node: usize) {
        let (previous, next) = (self.previous[node], self.next[node]);
        self.next[previous] = next;
        self.previous[next] = previous;
    }

    /// Undoes the last `take`.
    fn put_back(&mut self, node: usize) {
        let (previous, next) = (self.previous[node], self.next[node]);
        self.next[previous] = node;
        self.previous[next] = node;
    }
}

/// For each span, the previous one of the same class.
fn twins(spans: &[Span]) -> Vec<Option<usize>> {
    let unsure =
        (0..spans.len()).filter(|position| !spans[*position].sure && spans[*position].class.is_some());
    let mut order: Vec<usize> = unsure.collect();
    order.sort_by_key(|position| (spans[*position].class, spans[*position].invoked));
    let mut twins = vec![None; spans.len()];
    for two in order.windows(2) {
        if let [first, second] = two
            && spans[*first].class == spans[*second].class
        {
            twins[*second] = Some(*first);
        }
    }
    twins
}

#[derive(Clone, Copy, Debug)]
enum ListEntry {
    /// Number of extra nodes: head and end.
    Edge,
    Call(usize),
    Return,
}

/// Kind of operations that the search tries next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Turn {
    Sure,
    Unsure,
}

/// A choice that may be undone.
struct Choice<S> {
    span: usize,
    state: S,
    turn: Turn,
    /// Whether the choice excluded nothing: then no alternative is tried, and the previous choice is undone
    /// too.
    free: bool,
}

/// Attempts that need no repetition.
type Known<S> = FxHashMap<(Box<[usize]>, S), Vec<Box<[usize]>>>;

struct Searcher<'a, M: Model> {
    model: &'a M,
    spans: &'a [Span],
    list: List,
    nodes: Vec<ListEntry>,
    /// Nodes of invocation and response of each span.
    places: Vec<(usize, Option<usize>)>,
    /// For each span with a rank, the certain ones with a lower rank.
    ranks_below: Vec<Option<usize>>,
    ranks_done: usize,
    /// For each span with a class, the previous one of the class.
    twins: Vec<Option<usize>>,
    /// Remaining operations that need this visible part of the state.
    to_see: Vec<usize>,
    /// Certain operations, and the uncertain ones that took effect in this attempt.
    done: FixedBitSet,
    happened: FixedBitSet,
    /// Number of each span among the certain or the uncertain ones.
    bit: Vec<usize>,
    left: usize,
    /// For each set of certain operations and resulting state, the uncertain ones that took effect.
    known: Known<M::State>,
}

impl<'a, M: Model> Searcher<'a, M> {
    fn new(model: &'a M, spans: &'a [Span]) -> Self {
        let mut marks: Vec<(u64, bool, usize)> = Vec::new();
        for (position, span) in spans.iter().enumerate() {
            marks.push((span.invoked, false, position));
            marks.extend(span.ended.map(|ended| (ended, true, position)));
        }
        // At equal times, invocations come first: such operations are concurrent.
        marks.sort_unstable();
        let mut nodes = vec![ListEntry::Edge];
        let mut places = vec![(0, None); spans.len()];
        for (_, is_return, position) in marks {
            if is_return {
                places[position].1 = Some(nodes.len());
                nodes.push(ListEntry::Return);
            } else {
                places[position].0 = nodes.len();
                nodes.push(ListEntry::Call(position));
            }
        }
        nodes.push(ListEntry::Edge);
        let mut ranks: Vec<u64> = spans
            .iter()
            .filter(|span| span.sure)
            .filter_map(|span| span.rank)
            .collect();
        ranks.sort_unstable();
        let mut to_see = vec![
            0;
            spans
                .iter()
                .filter_map(|span| span.sees)
                .max()
                .map_or(0, |most| most + 1)
        ];
        for span in spans.iter().filter(|span| span.ended.is_some()) {
            span.sees.into_iter().for_each(|seen| to_see[seen] += 1);
        }
        let below = |rank| ranks.partition_point(|other| *other < rank);
        Searcher {
            model,
            spans,
            list: List::new(nodes.len()),
            nodes,
            places,
            ranks_below: spans.iter().map(|span| span.rank.map(below)).collect(),
            ranks_done: 0,
            twins: twins(spans),
            to_see,
            done: FixedBitSet::with_capacity(spans.len()),
            happened: FixedBitSet::with_capacity(spans.len()),
            bit: bits(spans),
            left: spans.iter().filter(|span| span.ended.is_some()).count(),
            known: FxHashMap::default(),
        }
    }

    fn run(mut self, budget: &mut Budget) -> Search {
        let mut state = self.model.initial();
        let mut choices: Vec<Choice<M::State>> = Vec::new();
        let mut turn = Turn::Sure;
        let mut node = self.list.first();
        loop {
            if self.left == 0 {
                return Search::Linearizable;
            }
            match self.nodes[node] {
                ListEntry::Call(span) => match self.attempt(span, &state, turn) {
                    Some((next, free)) => {
                        if budget.states == 0 || self.is_late(budget) {
                            return Search::GivenUp;
                        }
                        budget.states -= 1;
                        let state = std::mem::replace(&mut state, next);
                        choices.push(Choice {
                            span,
                            state,
                            turn,
                            free,
                        });
                        turn = Turn::Sure;
                        node = self.list.first();
                    }
                    None => node = self.list.next[node],
                },
                // No later operation may take effect before this response.
                ListEntry::Return | ListEntry::Edge if turn == Turn::Sure => {
                    turn = Turn::Unsure;
                    node = self.list.first();
                }
                ListEntry::Return | ListEntry::Edge => loop {
                    let Some(choice) = choices.pop() else {
                        return Search::Impossible;
                    };
                    self.put_back(choice.span);
                    if !choice.free {
                        state = choice.state;
                        turn = choice.turn;
                        node = self.list.next[self.places[choice.span].0];
                        break;
                    }
                },
            }
        }
    }

    /// Takes `span` next, if the constraints allow it and the resulting state is new.
    fn attempt(&mut self, span: usize, state: &M::State, turn: Turn) -> Option<(M::State, bool)> {
        let Span {
            operation,
            sure,
            rank,
            ..
        } = self.spans[span];
        if sure != (turn == Turn::Sure)
            || self.ranks_below[span].is_some_and(|below| below != self.ranks_done)
        {
            return None;
        }
        if self.twins[span].is_some_and(|twin| !self.happened.contains(self.bit[twin])) {
            return None;
        }
        let next = self.model.step(state, operation)?;
        let is_same = next == *state;
        if is_same && !sure || self.leaves_too_early(span, state, &next) {
            return None;
        }
        // An uncertain operation without an effect now may be needed later.
        let free = is_same && !self.model.changes(operation);
        self.mark(span, true);
        if !self.is_new(&next) {
            self.mark(span, false);
            return None;
        }
        self.ranks_done += usize::from(sure && rank.is_some());
        let (call, end) = self.places[span];
        self.list.take(call);
        if let Some(end) = end {
            self.list.take(end);
            self.left -= 1;
            if let Some(seen) = self.spans[span].sees {
                self.to_see[seen] -= 1;
            }
        }
        Some((next, free))
    }

    /// Whether operations other than `span` still need a part of the state that `next` overwrites.
    fn leaves_too_early(&self, span: usize, state: &M::State, next: &M::State) -> bool {
        let Some(shown) = self.model.shows(state) else {
            return false;
        };
        let Span { sees, ended, .. } = self.spans[span];
        let own = usize::from(sees == Some(shown) && ended.is_some());
        self.model.shows(next) != Some(shown) && self.to_see.get(shown).is_some_and(|left| *left > own)
    }

    fn put_back(&mut self, span: usize) {
        let Span { sure, rank, .. } = self.spans[span];
        let (call, end) = self.places[span];
        if let Some(end) = end {
            self.list.put_back(end);
            self.left += 1;
            if let Some(seen) = self.spans[span].sees {
                self.to_see[seen] += 1;
            }
        }
        self.list.put_back(call);
        self.mark(span, false);
        self.ranks_done -= usize::from(sure && rank.is_some());
    }

    fn mark(&mut self, span: usize, done: bool) {
        let bits = if self.spans[span].sure {
            &mut self.done
        } else {
            &mut self.happened
        };
        bits.set(self.bit[span], done);
    }

    /// Whether these operations lead to `state` for the first time. An attempt that has used fewer uncertain
    /// operations covers all attempts that have used more.
    fn is_new(&mut self, state: &M::State) -> bool {
        let happened = words(&self.happened);
        let attempts = self
            .known
            .entry((compact(&self.done), state.clone()))
            .or_default();
        if attempts.iter().any(|less| is_subset(less, happened)) {
            return false;
        }
        attempts.push(happened.into());
        true
    }

    fn is_late(&self, budget: &Budget) -> bool {
        budget.states.is_multiple_of(CLOCK_EVERY) && Instant::now() >= budget.until
    }
}

/// Numbers certain and uncertain spans separately.
fn bits(spans: &[Span]) -> Vec<usize> {
    let (mut sure, mut unsure) = (0, 0);
    let number = |span: &Span| {
        let next = if span.sure { &mut sure } else { &mut unsure };
        *next += 1;
        *next - 1
    };
    spans.iter().map(number).collect()
}

/// The words up to the last one that is not zero.
fn words(bits: &FixedBitSet) -> &[usize] {
    let words = bits.as_slice();
    let used = words
        .iter()
        .rposition(|word| *word != 0)
        .map_or(0, |last| last + 1);
    words.get(..used).unwrap_or_default()
}

/// Compact form of a set that contains nearly all of the first numbers and none of the last ones.
fn compact(bits: &FixedBitSet) -> Box<[usize]> {
    let words = words(bits);
    let full = words.iter().take_while(|word| **word == usize::MAX).count();
    let mut key = Vec::with_capacity(1 + words.len() - full);
    key.push(full);
    key.extend_from_slice(words.get(full..).unwrap_or_default());
    key.into_boxed_slice()
}

fn is_subset(less: &[usize], more: &[usize]) -> bool {
    let zeros = std::iter::repeat(&0);
    less.iter()
        .zip(more.iter().chain(zeros))
        .all(|(less, more)| less & !more == 0)
}
