//! Conditions of a run: the speeds of links and disks, which last from its start to its end.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The slowest conditions in which the default timeouts must work, in milliseconds.
const ROUND_TRIP_MS_MAX: u16 = 300;
const SYNC_MS_MAX: u16 = 500;
/// One of so many runs is quick, so that the checks of safety receive many operations.
const QUICK_ONE_IN: u32 = 3;
/// Separates the random numbers of the conditions from the others of the seed.
const STREAM: u64 = 0x636f_6e64_6974_696f;

/// Milliseconds by the position of a member. Later members repeat the list.
type PerMember = [u16; 5];

/// Speeds of links and disks. Zero means the random, short delays of a quick run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    round_trips: PerMember,
    syncs: PerMember,
}

impl Conditions {
    /// Draws the conditions of a cluster that starts with so many members.
    pub fn draw(seed: u64, members: usize) -> Conditions {
        let mut rng = StdRng::seed_from_u64(seed ^ STREAM);
        if rng.random_ratio(1, QUICK_ONE_IN) {
            return Conditions::default();
        }
        let (round_trip_max, sync_max) = match rng.random_range(0..4) {
            0 => (ROUND_TRIP_MS_MAX, 0),
            1 => (0, SYNC_MS_MAX),
            _ => (ROUND_TRIP_MS_MAX, SYNC_MS_MAX),
        };
        Conditions {
            round_trips: draw_list(&mut rng, members, round_trip_max),
            syncs: draw_list(&mut rng, members, sync_max),
        }
    }

    /// Whether no link and no disk is slow.
    pub fn is_quick(&self) -> bool {
        *self == Conditions::default()
    }

    /// Whether the syncs of all members take the same time.
    pub fn has_equal_disks(&self) -> bool {
        is_uniform(&self.syncs)
    }

    /// Round trip between two members: that of the more distant one.
    pub fn round_trip(&self, one: usize, other: usize) -> Duration {
        at(&self.round_trips, one).max(at(&self.round_trips, other))
    }

    /// Duration of each sync of a member.
    pub fn sync(&self, position: usize) -> Duration {
        at(&self.syncs, position)
    }

    /// Duration of a round of Raft: the longest round trip, and the longest sync.
    pub fn round(&self) -> Duration {
        let longest = |list: PerMember| list.into_iter().map(u64::from).max().unwrap_or(0);
        Duration::from_millis(longest(self.round_trips) + longest(self.syncs))
    }

    /// Factor of the times between faults, and of the time limits of clients and checks: 1 to 3 if drawn.
    pub fn slowdown(&self) -> u32 {
        1 + self.round().as_millis().div_ceil(400) as u32
    }
}

/// Draws one value for all members, or one for each. A quarter of the values are the maximum.
fn draw_list(rng: &mut StdRng, members: usize, max: u16) -> PerMember {
    let count = if rng.random() { 1 } else { members };
    let draw = |_| match rng.random_range(0..4) {
        0 => max,
        1 if count > 1 => 0,
        _ => rng.random_range(0..=max),
    };
    repeat(&Vec::from_iter((0..count).map(draw)))
}

fn repeat(values: &[u16]) -> PerMember {
    std::array::from_fn(|position| values[position % values.len()])
}

fn at(list: &PerMember, position: usize) -> Duration {
    Duration::from_millis(list[position % list.len()].into())
}

fn is_uniform(list: &PerMember) -> bool {
    list.iter().all(|value| *value == list[0])
}

/// The form of `--conditions`.
impl fmt::Display for Conditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |list: PerMember| {
            if is_uniform(&list) {
                list[0].to_string()
            } else {
                list.map(|value| value.to_string()).join(",")
            }
        };
        write!(f, "{}/{}", text(self.round_trips), text(self.syncs))
    }
}

impl FromStr for Conditions {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Conditions> {
        let parse = |list: &str| {
            let values: Vec<u16> = list.split(',').map(str::parse).collect::<Result<_, _>>()?;
            let repeated = repeat(&values);
            ensure!(
                values.len() <= repeated.len(),
                "more than {} values",
                repeated.len()
            );
            Ok(repeated)
        };
        let (round_trips, syncs) = text
            .split_once('/')
            .context("expected two lists, such as 300/0,500,500")?;
        Ok(Conditions {
            round_trips: parse(round_trips)?,
            syncs: parse(syncs)?,
        })
    }
}

#[test]
fn drawn_conditions_reach_both_extremes_and_can_be_given_as_text() {
    let drawn = Vec::from_iter((0..600).map(|seed| Conditions::draw(seed, 3)));
    for conditions in &drawn {
        assert_eq!(conditions.to_string().parse().ok(), Some(*conditions));
    }
    assert!((150..250).contains(&drawn.iter().filter(|one| one.is_quick()).count()));
    assert!(drawn.iter().any(|one| !one.has_equal_disks()));
    assert_eq!(
        drawn.iter().map(Conditions::round).max(),
        Some(Duration::from_millis(800))
    );
}
