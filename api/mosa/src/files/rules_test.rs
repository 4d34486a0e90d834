use heliograph_contracts::entities::{Change, EntityId, OnMap, Post};

use super::*;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

fn device(name: &str) -> DeviceId {
    DeviceId::new(name).unwrap()
}

fn entity() -> EntityId {
    rows::file(&"ab".repeat(16)).unwrap()
}

fn arrival(index: u32, total: u32, recipient: Option<&str>) -> Arrival {
    Arrival {
        sender: device("alice"),
        is_newcomer: false,
        message_id: MessageId::new("m").unwrap(),
        upload_id: "u".into(),
        total,
        index,
        bytes: 10,
        hash: [index as u8; 16],
        about: About {
            recipient: recipient.map(device),
            name: None,
            mime: None,
            priority: Priority::Normal,
            ttl: Duration::from_secs(30 * 24 * 60 * 60),
            wants_receipt: false,
        },
    }
}

fn uploaded(number: u32) -> Uploaded {
    let mut id = [0; 16];
    id[..4].copy_from_slice(&number.to_be_bytes());
    let blob = Blob { id, key: [2; 32], bytes: 10 };
    Uploaded { blob, root: [0; 32], on: vec![1], of_newcomer: false }
}

fn come(file: &mut OnMap, arrival: &Arrival) -> Result<(Progress, Change), Refusal> {
    let code =
        |rows: &mut Rows<'_>| add(rows, arrival, Duration::MAX, Some(&uploaded(arrival.index)));
    file.change(code).map(|(progress, change)| (progress.unwrap(), change))
}

/// Who is to be told, and what. They are told.
fn tell(file: &mut OnMap) -> Vec<(String, String)> {
    let Some(tidings) = file.change(untold).unwrap().0 else { return Vec::new() };
    let tell = |recipient: &DeviceId| {
        file.change(|rows| is_told(rows, recipient)).unwrap();
        (recipient.as_str().to_owned(), tidings.members.clone())
    };
    tidings.recipients.iter().map(tell).collect()
}

/// By how much the sender's account changes.
fn grown(change: &Change) -> i64 {
    let to_account = |post: &Post| match post {
        Post::Entity(to, body) if *to == stored(&device("alice")) => {
            Some(Message::new(entity(), body.clone()).read::<Told>().unwrap().grown)
        }
        _ => None,
    };
    change.posts.iter().filter_map(to_account).sum()
}

/// After how many days it ends, where that changes.
fn end(change: &Change) -> Option<u64> {
    let timer = change.timers.iter().find(|timer| timer.name == "over");
    timer.and_then(|timer| timer.set.as_ref()).map(|(after_ms, _)| after_ms / DAY_MS)
}

#[test]
fn chunks_come_in_any_order_and_twice_and_each_recipient_is_told_once() {
    let mut file = OnMap::new(entity());
    let (progress, change) = come(&mut file, &arrival(3, 3, Some("bob"))).unwrap();
    let (is_whole, is_known, is_seeking) = (false, false, false);
    assert_eq!(progress, Progress { chunks: 1, is_whole, is_known, holds: true, is_seeking });
    assert_eq!((tell(&mut file), grown(&change)), (vec![], 10));
    assert_eq!(file.change(|rows| missing(rows, 3, 3)).unwrap().0, [1, 2], "who counts from 1");
    assert_eq!(file.change(|rows| missing(rows, 3, 2)).unwrap().0, [0, 1, 2]);

    let again = arrival(3, 3, None);
    let (progress, change) = file.change(|rows| add(rows, &again, Duration::MAX, None)).unwrap();
    assert!(progress.unwrap().is_known && change.is_empty());
    let new = file.change(|rows| add(rows, &arrival(1, 3, None), Duration::MAX, None)).unwrap().0;
    assert_eq!(new, None, "it has to be uploaded first");

    let mut named = arrival(1, 3, None);
    named.about.name = Some("the \"sea\".jpg".into());
    come(&mut file, &named).unwrap();
    assert!(come(&mut file, &arrival(2, 3, None)).unwrap().0.is_whole);
    let says = r#""file_name":"the \"sea\".jpg","upload_id":"u","size":30"#;
    assert_eq!(tell(&mut file), [("bob".to_owned(), says.to_owned())]);

    // Another one learns of it later, and nobody twice.
    assert!(!come(&mut file, &arrival(2, 3, Some("carol"))).unwrap().0.is_known);
    assert_eq!(tell(&mut file), [("carol".to_owned(), says.to_owned())]);
    let (progress, change) = come(&mut file, &arrival(2, 3, Some("carol"))).unwrap();
    assert!(progress.is_known && change.is_empty());
    assert_eq!(tell(&mut file), []);
}

#[test]
fn a_file_for_nobody_seeks_somebody() {
    let mut file = OnMap::new(entity());
    for index in 0..2 {
        let (progress, change) = come(&mut file, &arrival(index, 2, None)).unwrap();
        assert_eq!((progress.is_seeking, end(&change)), (true, Some(1)), "it goes after a day");
    }
    assert_eq!(tell(&mut file), []);
    let days = |days| Duration::from_millis(days * DAY_MS);
    let claims = [
        ("nobody", 1, 1, Some(1)),
        ("nobody-else", 1, 1, None),
        ("bob", 100, 1, Some(30)),
        ("bob", 100, 0, None),
        ("carol", 100, 1, Some(30)),
    ];
    for (name, keeps, told, left) in claims {
        let change = file.change(|rows| claim(rows, &[(device(name), days(keeps))])).unwrap().1;
        assert_eq!((tell(&mut file).len(), end(&change)), (told, left), "{name}");
    }
    for name in ["nobody", "nobody-else"] {
        file.change(|rows| refused(rows, &device(name))).unwrap();
    }
    assert!(!come(&mut file, &arrival(0, 2, None)).unwrap().0.is_seeking);
    // Who takes nothing from its sender is no reason to keep it.
    for (name, left) in [("bob", None), ("carol", Some(1))] {
        let change = file.change(|rows| refused(rows, &device(name))).unwrap().1;
        assert_eq!(end(&change), left, "{name}");
    }
}

#[test]
fn a_file_is_for_as_many_as_can_be_forgotten() {
    let mut file = OnMap::new(entity());
    for number in 0..READERS_MAX {
        come(&mut file, &arrival(0, 2, Some(&format!("reader-{number}")))).unwrap();
    }
    let one_more = come(&mut file, &arrival(0, 2, Some("one more"))).map(drop);
    assert_eq!(one_more, Err(Refusal::TooMany));
}

#[test]
fn what_is_another_file_is_refused() {
    let mut file = OnMap::new(entity());
    come(&mut file, &arrival(0, 2, None)).unwrap();
    let other = Arrival { hash: [9; 16], ..arrival(0, 2, None) };
    assert_eq!(come(&mut file, &other).map(drop), Err(Refusal::Conflict));
    assert_eq!(come(&mut file, &arrival(1, 3, None)).map(drop), Err(Refusal::Conflict));
    assert_eq!(come(&mut file, &arrival(2, 2, None)).map(drop), Err(Refusal::Conflict), "from 0");
    let large = Arrival { bytes: FILE_BYTES_MAX, ..arrival(1, 2, None) };
    assert_eq!(
        file.change(|rows| add(rows, &large, Duration::MAX, None)).map(drop),
        Err(Refusal::TooLarge)
    );
    come(&mut file, &arrival(1, 2, None)).unwrap();
    assert_eq!(
        come(&mut file, &arrival(2, 2, None)).map(drop),
        Err(Refusal::Conflict),
        "it is whole"
    );
}

#[test]
fn only_who_it_is_for_finds_it_once_it_is_whole() {
    let mut file = OnMap::new(entity());
    let find = |file: &mut OnMap, who: &str| {
        file.change(|rows| super::find(rows, &device(who))).unwrap().0
    };
    come(&mut file, &arrival(1, 2, Some("bob"))).unwrap();
    assert!(find(&mut file, "bob").is_none());
    come(&mut file, &arrival(0, 2, None)).unwrap();
    assert!(find(&mut file, "bob").unwrap().1 && !find(&mut file, "alice").unwrap().1);
    assert_eq!(file.change(blobs).unwrap().0, [uploaded(0).blob, uploaded(1).blob]);
    assert!(find(&mut file, "carol").is_none());
}

#[test]
fn its_end_comes_nearer_once_all_have_it() {
    let mut file = OnMap::new(entity());
    let (_, change) = come(&mut file, &arrival(0, 1, Some("bob"))).unwrap();
    assert_eq!(end(&change), Some(30));
    let (_, change) = come(&mut file, &arrival(0, 1, Some("carol"))).unwrap();
    assert_eq!(end(&change), Some(30));
    let fetch = |file: &mut OnMap, who: &str| {
        end(&file.change(|rows| fetched(rows, &device(who), &(0..10))).unwrap().1)
    };
    assert_eq!((fetch(&mut file, "bob"), fetch(&mut file, "alice")), (None, None));
    // A player looks at the end of a film first.
    for (part, days) in [(8..10, None), (0..3, None), (2..7, None), (3..4, None), (7..8, Some(7))] {
        let ((), change) = file.change(|rows| fetched(rows, &device("carol"), &part)).unwrap();
        assert_eq!(end(&change), days, "{part:?}");
    }
    let (_, change) = come(&mut file, &arrival(0, 1, Some("dave"))).unwrap();
    assert_eq!(end(&change), Some(30));
}

#[test]
fn the_largest_is_forgotten_wholly() {
    let mut file = OnMap::new(entity());
    let total = 2 * FORGOTTEN_AT_ONCE as u32;
    for index in 0..total {
        come(&mut file, &arrival(index, total, Some("bob"))).unwrap();
    }
    let mut freed = 0;
    let mut forget = |file: &mut OnMap| {
        let over = Message::new(entity(), heliograph_contracts::entities::encode(&Over));
        let ((), change) = file.change(|rows| Files.receive(rows, &over)).unwrap();
        freed += grown(&change);
        change.timers.iter().any(|timer| timer.set.is_some())
    };
    assert!(forget(&mut file));
    assert_eq!(come(&mut file, &arrival(0, total, None)).map(drop), Err(Refusal::Gone));
    assert!(forget(&mut file));
    assert!(!forget(&mut file));
    assert!(!forget(&mut file), "nothing is left to forget");
    assert_eq!(freed, -10 * i64::from(total));
    assert_eq!(file.get::<File>("").unwrap(), None);
}

#[test]
fn what_its_sender_takes_back_is_gone_for_those_who_had_not_heard_of_it() {
    let (alice, bob, carol) = (device("alice"), device("bob"), device("carol"));
    let mut file = OnMap::new(entity());
    come(&mut file, &arrival(0, 2, Some("bob"))).unwrap();
    come(&mut file, &arrival(0, 2, Some("carol"))).unwrap();
    let take = |file: &mut OnMap, who: &DeviceId, from: &DeviceId| {
        file.change(|rows| take_back(rows, who, from)).unwrap().0
    };
    assert!(!take(&mut file, &bob, &carol), "it is another's");
    assert!(!take(&mut file, &alice, &device("dave")));
    assert!(take(&mut file, &alice, &carol));
    come(&mut file, &arrival(1, 2, None)).unwrap();
    assert_eq!(tell(&mut file).len(), 1, "bob's is whole");
    assert!(take(&mut file, &alice, &bob) && !take(&mut file, &alice, &bob));
    let over = Message::new(entity(), heliograph_contracts::entities::encode(&Over));
    let ((), change) = file.change(|rows| Files.receive(rows, &over)).unwrap();
    assert_eq!(grown(&change), -20);
    assert_eq!(come(&mut file, &arrival(0, 2, None)).map(drop), Err(Refusal::Gone));
    file.change(|rows| Files.receive(rows, &over)).unwrap();
    assert_eq!(file.get::<File>("").unwrap(), None);

    // One that is for nobody yet.
    come(&mut file, &arrival(0, 2, None)).unwrap();
    assert!(take(&mut file, &alice, &bob));
}
