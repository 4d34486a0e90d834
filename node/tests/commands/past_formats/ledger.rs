//! Checks that the storage totals of a stopped node are the sums of the rows that they count.
//!
//! Refunds saturate at zero, so a node does not notice a total that a migration has left wrong.

use std::collections::BTreeMap;

use rmpv::Value;

/// The fields of a usage row, by whether the account is a network and by its id.
type Totals = BTreeMap<(bool, u64), [u64; 7]>;

fn number(value: &Value) -> u64 {
    value.as_u64().or(value.as_bool().map(u64::from)).unwrap()
}

fn add(totals: &mut Totals, account: (bool, u64), usage: [u64; 7]) {
    if usage != [0; 7] {
        let total = totals.entry(account).or_default();
        total.iter_mut().zip(usage).for_each(|(total, amount)| *total += amount);
    }
}

/// Adds a charge, which is `((network, user, _), uses_reserve), disk_bytes, file_bytes, is_device`.
fn add_charge(totals: &mut Totals, charge: &Value) {
    let (owner, [disk, file, device]) = (&charge[0][0], [1, 2, 3].map(|it| number(&charge[it])));
    let usage = [0, 0, file, disk, disk * number(&charge[0][1]), device, 0];
    add(totals, (true, number(&owner[0])), usage);
    add(totals, (false, number(&owner[1])), usage);
}

/// The node must have empty inboxes and outboxes, and only clients with IPv4 addresses.
pub(super) fn assert_totals_match_rows<'a>(rows: impl IntoIterator<Item = (&'a [u8], &'a [u8])>) {
    let (mut stored, mut expected) = (Totals::new(), Totals::new());
    for (key, row) in rows {
        let decode = || rmpv::decode::read_value(&mut &row[1..]).unwrap();
        match (key, key.get(18)) {
            ([0xff, 0xff, 0x12 | 0x13, is_network, id @ ..], _) => {
                let (usage, id) = (decode(), u64::from_be_bytes(id.try_into().unwrap()));
                add(
                    &mut stored,
                    (*is_network == 1, id),
                    std::array::from_fn(|it| number(&usage[it])),
                );
            }
            ([0xff, 0xff, ..], _) => {}
            // The charges for a row of an entity, and for a device.
            ([_, _, 0x11, ..], _) | ([_, _, 1, ..], Some(0x11)) => {
                decode().as_array().unwrap().iter().for_each(|it| add_charge(&mut expected, it));
            }
            // A mailbox lists how many messages and bytes each sender has in it.
            ([_, _, 1, ..], Some(0x12)) => {
                for sender in decode()[3][3].as_array().into_iter().flatten() {
                    let usage = [number(&sender[1]), number(&sender[2]), 0, 0, 0, 0, 0];
                    add(&mut expected, (false, number(&sender[0])), usage);
                }
            }
            // A pending or retained message contains its charge.
            ([_, _, 1, ..], Some(0x15 | 0x16)) if !decode()[9].is_nil() => {
                add_charge(&mut expected, &decode()[9]);
            }
            _ => {}
        }
    }
    assert!(!stored.is_empty(), "the node should have usage rows");
    assert_eq!(stored, expected, "the totals should be the sums of the rows");
}

#[test]
#[should_panic = "the totals should be the sums of the rows"]
fn total_without_a_charge_is_noticed() {
    let (key, one_device) = (b"\xff\xff\x12\x01network1", [1, 0x97, 0, 0, 0, 0, 0, 1, 0]);
    assert_totals_match_rows([(&key[..], &one_device[..])]);
}
