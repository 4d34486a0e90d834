//! Checks that the reads and writes of entities are linearizable.
//!
//! Each write stores a unique version, so no search is needed. A version's *zone* lies between the
//! first end and the last start of the operations that wrote or read it. If the end comes first,
//! the register must have held that version during the whole zone. Otherwise, it held the version
//! at some time in the zone. A history is linearizable exactly if these demands do not conflict
//! (Gibbons and Korach, "Testing Shared Memories", 1997).

use std::{collections::BTreeMap, time::Duration};

use crate::{
    checker::verdict::{Anomaly, CheckResult},
    history::{Event, History, Operation, Phase},
};

/// The operations that wrote or read one version of a register.
#[derive(Clone, Copy)]
struct Zone {
    /// `Duration::MAX` while no operation has ended, because a write may take effect at any time.
    first_end: Duration,
    last_start: Duration,
}

/// Checks each register's history. The result counts the reads.
pub fn check(history: &History) -> CheckResult {
    let mut result = CheckResult::new("linearizability");
    let mut registers: BTreeMap<u32, BTreeMap<u64, Zone>> = BTreeMap::new();
    // Version 0 is the empty register, which exists before all operations.
    let initial = Zone { first_end: Duration::ZERO, last_start: Duration::ZERO };
    for Event { at, phase, operation, .. } in &history.events {
        let (Operation::WriteRegister { register, version }
        | Operation::ReadRegister { register, version, .. }) = *operation
        else {
            continue;
        };
        let zones = registers.entry(register).or_insert_with(|| [(0, initial)].into());
        if *phase == Phase::Invoke {
            zones.insert(version, Zone { first_end: Duration::MAX, last_start: *at });
        } else if let Some(zone) = zones.get_mut(&version) {
            zone.first_end = zone.first_end.min(*at);
            if let Operation::ReadRegister { requested_at, .. } = operation {
                zone.last_start = zone.last_start.max(*requested_at);
                result.checked_count += 1;
            }
        } else {
            result.add_anomaly_at(Anomaly::UnwrittenVersion { register, version }, *at);
        }
    }
    for (register, zones) in registers {
        find_conflicts(register, zones, &mut result);
    }
    result
}

/// Reports each pair of versions of which each must have been written before the other.
fn find_conflicts(register: u32, zones: BTreeMap<u64, Zone>, result: &mut CheckResult) {
    let mut zones = Vec::from_iter(zones);
    zones.sort_by_key(|(_, zone)| zone.first_end);
    for (index, (version, zone)) in zones.iter().enumerate() {
        let mut later = zones[index + 1..].iter().take_while(|it| it.1.first_end < zone.last_start);
        if let Some((other, _)) = later.find(|(_, other)| zone.first_end < other.last_start) {
            let anomaly = Anomaly::NotLinearizable { register, version: *version, other: *other };
            result.add_anomaly_at(anomaly, zone.last_start);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a history with one step per millisecond. `w1` starts to write version 1, and `W1`
    /// completes that write. `r` starts a read, and `R1` ends the last read with version 1.
    fn anomalies(steps: &str) -> u64 {
        let (register, mut requested_at) = (0, Duration::ZERO);
        let events = steps.split(' ').zip(1..).filter_map(|(step, ms)| {
            let (at, version) = (Duration::from_millis(ms), step[1..].parse().unwrap_or(0));
            let (phase, operation) = match &step[..1] {
                "w" => (Phase::Invoke, Operation::WriteRegister { register, version }),
                "W" => (Phase::Ok, Operation::WriteRegister { register, version }),
                "R" => (Phase::Ok, Operation::ReadRegister { register, version, requested_at }),
                _ => {
                    requested_at = at;
                    return None;
                }
            };
            Some(Event { at, process: 1, phase, operation })
        });
        check(&History { events: events.collect() }).anomaly_count
    }

    #[test]
    fn concurrent_and_unfinished_writes_may_take_effect_in_any_order() {
        for steps in [
            "r R0 w1 r R0 r R1 W1 r R1",
            "w1 W1 r w2 W2 R1",
            "w1 w2 W1 W2 r R1",
            "w1 w2 W2 r R2 r R1",
        ] {
            assert_eq!(anomalies(steps), 0, "{steps}");
        }
    }

    #[test]
    fn stale_reverted_and_invented_versions_are_found() {
        for steps in [
            "w1 W1 r R0",
            "w1 W1 w2 W2 r R1",
            "w1 W1 w2 r R2 r R1",
            "w1 w2 W1 W2 r R1 r R2",
            "r R1 w1",
        ] {
            assert_eq!(anomalies(steps), 1, "{steps}");
        }
    }
}
