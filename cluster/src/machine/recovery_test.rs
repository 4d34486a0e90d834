use heliograph_contracts::{Accepts, ContactState};

use super::{
    super::{
        Ban, Command, CommandBatch, Contacts, ContactsChange, Limits, Register, Release, Rules,
        queries, senders,
        test_support::{Bench, mailbox, message, register},
    },
    *,
};

const DAY: u64 = 24 * 60 * 60 * 1000;
const OWNER: u8 = 7;
const PAPER: [u8; 32] = [1; 32];

fn set(code: [u8; 32], right: RecoveryHash) -> Command {
    let set = SetRecovery { mailbox: mailbox(1), code, right };
    Command::Recovery(RecoveryCommand::Set(set).into())
}

/// A phone that cannot sign takes the device over.
fn recover(code: [u8; 32], public_key: u8, key_id: u64) -> Command {
    let register =
        Register { signed: false, rules: Rules::FirstUse, ..register(1, public_key, key_id) };
    Command::Recovery(RecoveryCommand::Use { code, register }.into())
}

/// A device that uses API key 1 and has a code on paper.
fn bench() -> Bench {
    let mut bench = Bench::new(Limits::default());
    let first = Register { rules: Rules::FirstUse, ..register(1, OWNER, 1) };
    bench.apply(DAY, vec![Command::Register(first)]);
    bench.one(Command::UseKey { mailbox: mailbox(1), key_id: 1 });
    let signed = RecoveryHash::PublicKey([OWNER; 32]);
    assert_eq!(bench.one(set(PAPER, signed)), Outcome::RecoverySet);
    bench.reload();
    bench
}

fn device(bench: &Bench) -> DeviceRow {
    queries::device(&bench.current(), &mailbox(1)).unwrap().unwrap()
}

#[test]
fn a_new_phone_has_the_id_and_what_waits_and_the_old_one_nothing() {
    let mut bench = bench();
    bench.one(Command::Enqueue(message(1, "bob", "m", "hello")));
    assert_eq!(bench.one(recover([2; 32], 8, 2)), Outcome::RecoveryInvalid);
    assert_eq!(bench.one(recover(PAPER, 8, 1)), Outcome::KeyIdTaken);
    assert_eq!(bench.one(recover(PAPER, 8, 2)), Outcome::Recovered { key_ids: vec![1] });
    assert_eq!(bench.one(recover(PAPER, 8, 2)), Outcome::Registered, "the network repeats it");
    let (row, slot) = (device(&bench), mailbox(1).slot());
    assert_eq!((row.public_key, row.key_ids), ([8; 32], vec![2]));
    assert!(queries::key(&bench.current(), slot, 1).unwrap().is_none());
    let waiting = queries::mailbox_counts(&bench.current(), &mailbox(1)).unwrap();
    assert_eq!(waiting.lanes.iter().map(|lane| lane.count).sum::<u32>(), 1);
    let old = Register { rules: Rules::FirstUse, ..register(1, OWNER, 3) };
    assert_eq!(bench.one(Command::Register(old)), Outcome::DeviceTaken, "its key is nobody's");
}

#[test]
fn a_used_code_works_for_nobody_and_a_lost_answer_costs_no_id() {
    let mut bench = bench();
    bench.one(recover(PAPER, 8, 2));
    // The same phone again, with another API key: as anybody who registers again.
    assert_eq!(bench.one(recover(PAPER, 8, 3)), Outcome::Registered);
    assert_eq!(bench.one(recover(PAPER, 9, 4)), Outcome::RecoveryInvalid);
    bench.one(Command::UseKey { mailbox: mailbox(1), key_id: 3 });
    assert_eq!(bench.one(recover(PAPER, 8, 5)), Outcome::RecoveryInvalid, "it has got in");
    bench.at(100 * DAY);
    for key in [8, 9, OWNER] {
        assert_eq!(bench.one(recover(PAPER, key, 6)), Outcome::RecoveryInvalid);
    }
    assert_eq!(device(&bench).key_ids, [3]);
}

/// Each of these is how somebody ends what another one can do.
#[test]
fn a_code_ends_with_the_device() {
    let (mailbox, id) = (mailbox(1), register(1, 0, 0).device);
    let ban = |is_banned| Command::Ban(Ban { mailbox, device: id.clone(), is_banned }.into());
    let mut banned = bench();
    banned.one(ban(true));
    assert_eq!(banned.one(recover(PAPER, 8, 2)), Outcome::Banned);
    let signed = RecoveryHash::PublicKey([OWNER; 32]);
    assert_eq!(banned.one(set(PAPER, signed)), Outcome::Banned);
    banned.one(ban(false));
    assert_eq!(banned.one(recover(PAPER, 8, 2)), Outcome::RecoveryInvalid);

    let mut released = bench();
    let release =
        Release { mailbox, device: id, public_key: [9; 32], since_ms: 2 * DAY, clears: false };
    released.one(Command::Release(release));
    assert_eq!(released.one(recover(PAPER, 8, 2)), Outcome::RecoveryInvalid);
}

#[test]
fn an_api_key_alone_sets_no_code_and_to_end_all_of_them_ends_no_paper() {
    let mut bench = bench();
    let mallory = RecoveryHash::PublicKey([66; 32]);
    assert_eq!(bench.one(set([2; 32], mallory)), Outcome::DeviceTaken);
    let guessed = RecoveryHash::Code([3; 32]);
    assert_eq!(bench.one(set([2; 32], guessed)), Outcome::RecoveryInvalid);
    bench.one(Command::RevokeKey { mailbox: mailbox(1), key_id: None });
    assert_eq!(bench.one(recover([2; 32], 8, 2)), Outcome::RecoveryInvalid);
    assert_eq!(bench.one(recover(PAPER, 8, 2)), Outcome::Recovered { key_ids: vec![] });
}

/// He has its key: he can sign.
#[test]
fn who_steals_a_phone_cannot_keep_the_id_from_who_has_the_paper() {
    let mut bench = bench();
    let thief = RecoveryHash::PublicKey([OWNER; 32]);
    assert_eq!(bench.one(set([2; 32], thief)), Outcome::RecoverySet);
    assert_eq!(bench.one(recover([2; 32], 66, 2)), Outcome::Recovered { key_ids: vec![1] });
    // He never uses what he got, and hopes that the id lapses with all that is known of it.
    bench.at(10 * DAY);
    assert_eq!(bench.one(recover([2; 32], 66, 3)), Outcome::Registered);
    assert_eq!(bench.one(recover(PAPER, 8, 4)), Outcome::Recovered { key_ids: vec![2, 3] });
    for code in [PAPER, [2; 32]] {
        assert_eq!(bench.one(recover(code, 66, 5)), Outcome::RecoveryInvalid);
    }
}

/// A device that has said it takes nothing from anybody, twice over, and wants to be woken. Its neighbour has said the same.
fn unwelcoming() -> Bench {
    let mut bench = Bench::new(Limits::default());
    for number in [1, 2] {
        let key_id = number.into();
        let first =
            Register { signed: false, rules: Rules::FirstUse, ..register(number, OWNER, key_id) };
        bench.apply(DAY, vec![Command::Register(first)]);
        bench.one(Command::UseKey { mailbox: mailbox(number), key_id });
        let blocked = |sender| ContactsChange::Set(sender, Some(ContactState::Blocked));
        let listed = ContactsChange::Accept(Accepts::Listed, 5);
        for change in [listed, blocked(0), blocked(u64::MAX), ContactsChange::Wake(true)] {
            bench.one(Command::Contacts(
                Contacts { mailbox: mailbox(number), change, key_id: None }.into(),
            ));
        }
    }
    bench.reload();
    bench
}

/// Which of all that still stands.
fn stands(bench: &Bench, number: u8) -> [bool; 4] {
    let (rows, mailbox) = (bench.current(), mailbox(number));
    let is_blocked = |sender| senders::blocks(&rows, &mailbox, sender).unwrap();
    let is_listed = queries::accepts(&rows, &mailbox).unwrap() == Accepts::Listed;
    [is_listed, is_blocked(0), is_blocked(u64::MAX), queries::is_woken(&rows, &mailbox).unwrap()]
}

#[test]
fn a_new_owner_has_nothing_of_what_the_one_before_said() {
    for clears in [true, false] {
        let signed = Register { rules: Rules::FirstUse, clears, ..register(1, OWNER, 3) };
        let Register { mailbox, device, .. } = signed.clone();
        let release = Release { mailbox, device, public_key: [9; 32], since_ms: 2 * DAY, clears };
        for command in [Command::Register(signed), Command::Release(release)] {
            let mut bench = unwelcoming();
            let logged = CommandBatch { time_ms: DAY, commands: vec![command] }.encode();
            bench.apply(DAY, CommandBatch::decode(&logged).unwrap().commands);
            bench.reload();
            assert_eq!((stands(&bench, 1), stands(&bench, 2)), ([!clears; 4], [true; 4]));
        }
    }
}

#[test]
fn an_owner_who_has_proven_the_key_before_keeps_what_they_said() {
    let mut bench = unwelcoming();
    for (key_id, clears) in [(3, false), (4, true)] {
        let signed = Register { rules: Rules::FirstUse, clears, ..register(1, OWNER, key_id) };
        assert_eq!(bench.one(Command::Register(signed)), Outcome::Registered);
    }
    assert_eq!(stands(&bench, 1), [true; 4]);
}

#[test]
fn what_the_owner_before_still_had_on_its_way_is_refused() {
    let mut bench = unwelcoming();
    let signed = Register { rules: Rules::FirstUse, clears: true, ..register(1, OWNER, 3) };
    bench.one(Command::Register(signed));
    for (key_id, outcome) in [(1, Outcome::DeviceTaken), (3, Outcome::ContactsChanged)] {
        let (change, key_id) = (ContactsChange::Wake(true), Some(key_id));
        let is_done = outcome == Outcome::ContactsChanged;
        let late = Command::Contacts(Contacts { mailbox: mailbox(1), change, key_id }.into());
        assert_eq!((bench.one(late), stands(&bench, 1)[3]), (outcome, is_done));
    }
}
