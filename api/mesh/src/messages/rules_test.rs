use heliograph_contracts::entities::Stop;

use super::*;
use crate::{
    accounts::{
        rows::{VirtualNode, account},
        rules::set_node,
    },
    air::Said,
    blocks::{ALL, BLOCKED, Block},
    gateways::{self, Job},
    messages::rows::Content,
    nodes::{rows::User, rules::Writer},
    world_test::World,
};

const RADIO: u32 = 0x55b5_52b4;
const WEB: u32 = 0x580e_288e;
const SECOND: Duration = Duration::from_secs(1);

/// A web user, and a radio that gateways may hear.
struct Mesh(World, Plans);

impl Mesh {
    fn new(gateways: &[u32]) -> Self {
        let mut mesh = Self(World::default(), Plans::default());
        let node = VirtualNode { number: WEB, key: [1; 32], name: "Alice".into() };
        mesh.0.change(&account("alice"), |rows| set_node(rows, &node)).unwrap();
        gateways.iter().for_each(|gateway| mesh.is_heard(*gateway));
        mesh
    }

    fn is_heard(&mut self, gateway: u32) {
        self.hears(gateway, false);
    }

    fn hears(&mut self, gateway: u32, takes_texts: bool) {
        let key = Some([2; 32]);
        let user = User { long_name: "Bob".into(), short_name: "B".into(), key };
        let heard = Heard { gateway, hops: 1, rssi: -90, snr: 8.5 };
        let said = Said::User(user);
        let hear = |rows: &mut Rows<'_>| nodes::rules::hear(rows, &said, (heard, takes_texts));
        assert!(self.0.change(&nodes::node(RADIO), hear).unwrap().is_some());
    }

    fn send(&mut self, id: &str, packets: &[u32]) -> Result<State, Refusal> {
        let sealed = |packet: &u32| Content::sealed(*packet, vec![7; 40]);
        self.say(id, packets.iter().map(sealed).collect())
    }

    fn say(&mut self, id: &str, contents: Vec<Content>) -> Result<State, Refusal> {
        let wish = Wish { id: id.into(), to: RADIO, contents, hops: 3 };
        self.0.change(&account("alice"), |rows| {
            send(rows, ("alice", &self.1), std::slice::from_ref(&wish))
        })?;
        Ok(self.state(id))
    }

    fn message(&mut self, id: &str) -> Kept {
        self.0.change(&account("alice"), |rows| message(rows, id)).unwrap().unwrap()
    }

    fn state(&mut self, id: &str) -> State {
        self.message(id).state()
    }

    fn jobs(&mut self, gateway: u32) -> Vec<(bytes::Bytes, Job)> {
        self.0.change(&gateways::gateway(gateway), gateways::rules::plan).unwrap().jobs
    }

    /// Whether radios there know Alice.
    fn knows_alice(&mut self, gateway: u32) -> bool {
        let plan = self.0.change(&gateways::gateway(gateway), gateways::rules::plan).unwrap();
        plan.known.contains(&WEB)
    }

    /// The gateway transmits what is first; answers the packet's id.
    fn transmit(&mut self, gateway: u32) -> Option<u32> {
        let (place, job) = self.jobs(gateway).into_iter().next()?;
        let done = |rows: &mut Rows<'_>| gateways::rules::done(rows, &place, gateway);
        self.0.change(&gateways::gateway(gateway), done).unwrap();
        Some(job.content.packet)
    }

    /// The radio has a text that this gateway sent in its own name.
    fn arrives(&mut self, gateway: u32, packet: u32) {
        let writer = Writer::Gateway(gateway);
        let answer = |rows: &mut Rows<'_>| nodes::rules::answer(rows, writer, packet, 0);
        self.0.change(&nodes::node(RADIO), answer).unwrap();
    }

    fn answer(&mut self, packet: u32, error: u32) {
        let writer = Writer::Web { number: WEB, through: 4 };
        let answer = |rows: &mut Rows<'_>| nodes::rules::answer(rows, writer, packet, error);
        self.0.change(&nodes::node(RADIO), answer).unwrap();
    }
}

#[test]
fn a_message_goes_its_way() {
    let mut mesh = Mesh::new(&[9]);
    assert_eq!(mesh.send("m", &[5]), Ok(State::Queued));
    assert_eq!(mesh.message("m").key, Some([2; 32]));
    assert_eq!(mesh.transmit(9), Some(5));
    assert_eq!((mesh.state("m"), mesh.message("m").gateway), (State::Transmitted, Some(9)));
    mesh.answer(5, 0);
    let kept = mesh.message("m");
    assert_eq!(kept.gateway, Some(4), "it heard the answer");
    let states: Vec<_> = kept.states.iter().map(|(state, _)| *state).collect();
    assert_eq!(states, [State::Pending, State::Queued, State::Transmitted, State::Delivered]);
    // Nothing of it is left on the way.
    mesh.0.pass(Duration::from_secs(25 * 3600));
    assert_eq!((mesh.state("m"), mesh.jobs(9).len()), (State::Delivered, 0));
}

#[test]
fn an_answer_shows_that_it_was_transmitted() {
    let mut mesh = Mesh::new(&[9]);
    mesh.send("m", &[5]).unwrap();
    mesh.answer(5, 0);
    let states: Vec<_> = mesh.message("m").states.iter().map(|(state, _)| *state).collect();
    assert_eq!(states[2..], [State::Transmitted, State::Delivered]);
    assert_eq!(mesh.transmit(9), None);
}

#[test]
fn an_error_may_be_quicker_than_the_gateway() {
    let mut mesh = Mesh::new(&[9]);
    mesh.send("m", &[5, 6]).unwrap();
    mesh.answer(5, 35);
    let jobs: Vec<_> = mesh.jobs(9).iter().map(|(_, job)| job.content.packet).collect();
    assert_eq!(jobs, [6]);
}

#[test]
fn nobody_can_write_to_a_radio_that_nobody_heard() {
    let mut mesh = Mesh::new(&[]);
    for _ in 0..10 {
        assert_eq!(mesh.send("m", &[5]), Ok(State::Failed));
        assert_eq!(mesh.message("m").reason, Some(Reason::UnknownNode));
    }
    // And it has cost nothing.
    mesh.is_heard(9);
    for (packet, id) in (10..).zip(["a", "b", "c", "d", "e"]) {
        assert_eq!(mesh.send(id, &[packet]), Ok(State::Queued));
    }
    assert!(matches!(mesh.send("f", &[6]), Err(Refusal::TooFast(1..=10_000))));
}

#[test]
fn what_is_sent_twice_is_one_message() {
    let mut mesh = Mesh::new(&[9]);
    mesh.send("m", &[5]).unwrap();
    mesh.transmit(9);
    assert_eq!(mesh.send("m", &[5]), Ok(State::Transmitted));
    assert_eq!(mesh.send("m", &[6]), Err(Refusal::IdUsed));
    assert_eq!(mesh.transmit(9), None);
}

#[test]
fn a_packet_is_repeated_until_the_radio_answers() {
    let mut mesh = Mesh::new(&[9]);
    mesh.send("m", &[5]).unwrap();
    for _ in 0..3 {
        assert_eq!(mesh.transmit(9), Some(5));
        assert_eq!(mesh.transmit(9), None);
        mesh.0.pass(60 * SECOND);
    }
    let kept = mesh.message("m");
    assert_eq!((kept.state(), kept.reason), (State::Failed, Some(Reason::NoAcknowledgement)));
    assert_eq!(mesh.transmit(9), None);
    // Late, and it counts.
    mesh.answer(5, 0);
    assert_eq!(mesh.state("m"), State::Delivered);
}

#[test]
fn what_a_radio_cannot_read_goes_on_under_another_id() {
    let mut mesh = Mesh::new(&[9]);
    mesh.send("m", &[5, 6]).unwrap();
    assert_eq!(mesh.transmit(9), Some(5));
    mesh.answer(5, 35);
    // After it was announced once more.
    assert!(!mesh.knows_alice(9));
    assert_eq!(mesh.transmit(9), Some(6));
    // Too late for that one.
    mesh.answer(5, 35);
    mesh.answer(6, 35);
    let kept = mesh.message("m");
    assert_eq!((kept.state(), kept.reason), (State::Failed, Some(Reason::KeyUnknown)));
}

#[test]
fn another_gateway_takes_over() {
    let mut mesh = Mesh::new(&[8, 9]);
    mesh.send("m", &[5]).unwrap();
    // The one that heard the radio last.
    assert_eq!((mesh.jobs(9).len(), mesh.jobs(8).len()), (1, 0));
    mesh.0.pass(61 * SECOND);
    assert!(mesh.message("m").is_late);
    assert_eq!((mesh.jobs(9).len(), mesh.jobs(8).len()), (1, 1));
    assert_eq!(mesh.transmit(8), Some(5));
    assert_eq!(mesh.jobs(9).len(), 0);
    assert!(!mesh.message("m").is_late);
}

#[test]
fn a_gateway_that_is_back_after_hours_brings_what_waited() {
    let mut mesh = Mesh::new(&[9]);
    mesh.send("m", &[5]).unwrap();
    mesh.0.pass(Duration::from_secs(23 * 3600));
    assert!(mesh.message("m").is_late);
    assert_eq!(mesh.transmit(9), Some(5));
    assert!(!mesh.message("m").is_late);
}

#[test]
fn without_a_gateway_it_fails_after_a_day() {
    let mut mesh = Mesh::new(&[9]);
    mesh.send("m", &[5]).unwrap();
    mesh.0.pass(Duration::from_secs(23 * 3600));
    assert_eq!((mesh.state("m"), mesh.message("m").is_late), (State::Queued, true));
    mesh.0.pass(Duration::from_secs(3601));
    let kept = mesh.message("m");
    assert_eq!((kept.state(), kept.reason), (State::Failed, Some(Reason::NoGateway)));
    assert_eq!(mesh.jobs(9).len(), 0);
    mesh.0.pass(Duration::from_secs(91 * 24 * 3600));
    assert_eq!(mesh.0.change(&account("alice"), |rows| message(rows, "m")).unwrap(), None);
}

#[test]
fn nobody_is_written_to_more_than_ten_times_an_hour() {
    let mut mesh = Mesh::new(&[9]);
    for at in 0..12 {
        let state = mesh.send(&format!("m{at}"), &[at + 1]);
        assert_eq!(state, Ok(if at < 10 { State::Queued } else { State::Failed }), "{at}");
        mesh.0.pass(20 * SECOND);
    }
    assert_eq!(mesh.message("m11").reason, Some(Reason::NodeBusy));
    mesh.0.pass(Duration::from_secs(3600));
    assert_eq!(mesh.send("later", &[99]), Ok(State::Queued));
}

#[test]
fn a_radios_message_comes_once() {
    let mut mesh = Mesh::new(&[9]);
    let inbound = |gateway| Inbound {
        from: RADIO,
        key: Some([2; 32]),
        content: Content::sealed(77, vec![1; 20]),
        heard: Heard { gateway, hops: 2, rssi: -100, snr: 1.0 },
    };
    let mut receive = |to, inbound| {
        mesh.0
            .change(&account("alice"), |rows| receive(rows, &Plans::default(), to, &inbound))
            .unwrap()
    };
    let first = receive(WEB, inbound(9));
    // Heard by another gateway, or repeated: acknowledged again, under another id.
    let second = receive(WEB, inbound(8));
    assert!(first.packet.is_some() && second.packet.is_some() && first.packet != second.packet);
    assert_eq!((first.wakes, second.wakes), (true, false));
    assert_eq!(receive(WEB + 1, inbound(9)), Received::default());
    let all = mesh.0.change(&account("alice"), |rows| changes(rows, 0, 9)).unwrap();
    assert_eq!(all.len(), 1);
    assert_eq!((all[0].1.state(), all[0].1.heard.unwrap().gateway), (State::Received, 9));
}

#[test]
fn the_free_plan_takes_five_messages_a_month_and_acknowledges_no_more() {
    let mut mesh = Mesh::new(&[9]);
    let free = Plans(vec![plans::Plan { answers: Some(5), ..plans::Plan::default() }]);
    let is_acknowledged = |mesh: &mut Mesh, packet| {
        let heard = Heard { gateway: 9, hops: 2, rssi: -100, snr: 1.0 };
        let content = Content::sealed(packet, vec![1; 20]);
        let inbound = Inbound { from: RADIO, key: None, content, heard };
        let received = mesh.0.change(&account("alice"), |rows| receive(rows, &free, WEB, &inbound));
        received.unwrap().packet.is_some()
    };
    for month in 0..2 {
        // What is repeated counts once, and is acknowledged also when the month is spent.
        let answers =
            [1, 1, 2, 3, 4, 5, 6, 5].map(|id| is_acknowledged(&mut mesh, 10 * month + id));
        assert_eq!(answers, [true, true, true, true, true, true, false, true], "month {month}");
        mesh.0.pass(plans::MONTH);
    }
    let all = mesh.0.change(&account("alice"), |rows| changes(rows, 0, 99)).unwrap();
    assert_eq!(all.len(), 10);
}

#[test]
fn changes_tell_each_message_as_it_is() {
    let mut mesh = Mesh::new(&[9]);
    mesh.send("a", &[5]).unwrap();
    mesh.send("b", &[6]).unwrap();
    let mut changes = |after| -> Vec<(String, u64)> {
        let read = |rows: &mut Rows<'_>| changes(rows, after, 9);
        let found: Result<_, Stop> = mesh.0.change(&account("alice"), read);
        found.unwrap().into_iter().map(|(id, kept)| (id, kept.change)).collect()
    };
    let before = changes(0);
    assert_eq!(before.iter().map(|(id, _)| id.as_str()).collect::<Vec<_>>(), ["a", "b"]);
    let last = before[1].1;
    assert_eq!(changes(last), []);
    mesh.transmit(9);
    let read = |rows: &mut Rows<'_>| super::changes(rows, last, 9);
    let after = mesh.0.change(&account("alice"), read).unwrap();
    assert_eq!(after.len(), 1);
    assert_eq!((after[0].0.as_str(), after[0].1.state()), ("a", State::Transmitted));
}

#[test]
fn a_packet_id_is_one_message() {
    let mut mesh = Mesh::new(&[9]);
    assert_eq!(mesh.send("a", &[5]), Ok(State::Queued));
    assert_eq!(mesh.send("b", &[5]), Ok(State::Failed));
    assert_eq!(mesh.message("b").reason, Some(Reason::PacketUsed));
    assert_eq!((mesh.transmit(9), mesh.state("a")), (Some(5), State::Transmitted));
}

#[test]
fn what_was_never_on_the_air_is_not_charged() {
    let mut mesh = Mesh::new(&[9]);
    let free = plans::Plan { name: "free".into(), messages: Some(2), ..plans::Plan::default() };
    mesh.1 = Plans(vec![free]);
    mesh.send("a", &[5]).unwrap();
    mesh.transmit(9);
    mesh.send("b", &[6]).unwrap();
    let spent = |result| matches!(result, Err(Refusal::Plan(plans::Refusal::Spent(_))));
    assert!(spent(mesh.send("c", &[7])));
    // Both fail within a day: one was transmitted, the other never found a gateway.
    mesh.0.pass(Duration::from_secs(25 * 3600));
    assert_eq!([mesh.state("a"), mesh.state("b")], [State::Failed; 2]);
    assert!(mesh.send("d", &[8]).is_ok());
    assert!(spent(mesh.send("e", &[9])));
}

#[test]
fn who_is_blocked_writes_no_more_and_is_not_told_by_whom() {
    let mut mesh = Mesh::new(&[9]);
    mesh.send("a", &[5]).unwrap();
    let mut turn = 0;
    let mut obey = |mesh: &mut Mesh, block| {
        turn += 1;
        mesh.0
            .change(&nodes::node(RADIO), |rows| nodes::obey(rows, turn, Some(block), true))
            .unwrap();
    };
    // What is on its way goes no further.
    obey(&mut mesh, Block::Set(ALL));
    assert_eq!((mesh.state("a"), mesh.transmit(9)), (State::Failed, None));
    assert_eq!(mesh.send("b", &[6]), Ok(State::Failed));
    assert_eq!(mesh.message("b").reason, Some(Reason::Blocked));
    obey(&mut mesh, Block::Set(WEB));
    obey(&mut mesh, Block::Lift(ALL));
    assert_eq!(mesh.send("c", &[7]), Ok(State::Queued));
    // The other way round.
    let alice = account("alice");
    mesh.0.change(&alice, |rows| BLOCKED.add(rows, RADIO, 9)).unwrap();
    assert_eq!(mesh.send("d", &[8]), Err(Refusal::Blocked));
    let inbound = Inbound {
        from: RADIO,
        key: None,
        content: Content::sealed(77, vec![1; 20]),
        heard: Heard { gateway: 9, hops: 2, rssi: -100, snr: 1.0 },
    };
    let receive = |rows: &mut Rows<'_>| receive(rows, &Plans::default(), WEB, &inbound);
    assert_eq!(mesh.0.change(&alice, receive).unwrap(), Received::default());
}

#[test]
fn many_messages_are_taken_together_or_not_at_all() {
    let mut mesh = Mesh::new(&[9]);
    let wish = |number: u32, to| Wish {
        id: format!("m{number}"),
        to,
        contents: vec![Content::sealed(100 + number, vec![7; 40])],
        hops: 3,
    };
    let send_all = |mesh: &mut Mesh, wishes: &[Wish]| {
        let plans = mesh.1.clone();
        mesh.0.change(&account("alice"), |rows| send(rows, ("alice", &plans), wishes))
    };
    // To radios that nobody heard: each fails by itself, and one turn is given back.
    let all: Vec<_> = (0..100).map(|number| wish(number, 1000 + number)).collect();
    send_all(&mut mesh, &all).unwrap();
    assert_eq!((mesh.state("m0"), mesh.state("m99")), (State::Failed, State::Failed));
    for number in 200..205 {
        send_all(&mut mesh, &[wish(number, RADIO)]).unwrap();
    }
    assert!(matches!(send_all(&mut mesh, &[wish(205, RADIO)]), Err(Refusal::TooFast(_))));
    mesh.0.pass(60 * SECOND);
    let plan = plans::Plan {
        name: "free".into(),
        messages: Some(10),
        api: true,
        ..plans::Plan::default()
    };
    mesh.1 = Plans(vec![plan]);
    let all: Vec<_> = (300..311).map(|number| wish(number, RADIO)).collect();
    assert!(matches!(send_all(&mut mesh, &all), Err(Refusal::Plan(plans::Refusal::Spent(_)))));
    let found = mesh.0.change(&account("alice"), |rows| message(rows, "m300")).unwrap();
    assert_eq!(found, None);
    assert!(send_all(&mut mesh, &all[..10]).is_ok());
}

#[test]
fn nothing_is_left_of_who_leaves_but_the_number() {
    let mut mesh = Mesh::new(&[9]);
    for number in 0..450 {
        mesh.0.pass(10 * SECOND);
        mesh.send(&format!("m{number}"), &[number + 1]).unwrap();
    }
    mesh.0.change(&account("alice"), forget::leave).unwrap();
    mesh.0.pass(SECOND);
    assert_eq!(mesh.0.change(&account("alice"), |rows| changes(rows, 0, 1)).unwrap(), []);
    let claim = |rows: &mut Rows<'_>| nodes::rules::claim(rows, "bob");
    assert_eq!(mesh.0.change(&nodes::node(WEB), claim), Err(nodes::rules::NotYours::Taken));
    mesh.0.pass(Duration::from_secs(91 * 24 * 3600));
    assert!(mesh.0.is_gone(&account("alice")));
}

#[test]
fn what_waits_is_not_deleted() {
    let mut mesh = Mesh::new(&[9]);
    mesh.send("a", &[5]).unwrap();
    mesh.send("b", &[6]).unwrap();
    assert_eq!(mesh.transmit(9), Some(5));
    let delete = |mesh: &mut Mesh, id| {
        mesh.0.change(&account("alice"), |rows| forget::delete(rows, id)).unwrap()
    };
    assert_eq!(delete(&mut mesh, "b"), forget::Deleted::Waits);
    let talk = |rows: &mut Rows<'_>| forget::talk(rows, RADIO, u64::MAX);
    mesh.0.change(&account("alice"), talk).unwrap();
    assert_eq!(delete(&mut mesh, "a"), forget::Deleted::Missing);
    assert_eq!(mesh.state("b"), State::Queued);
    // What the radio answers finds nothing.
    mesh.answer(5, 0);
    let all = mesh.0.change(&account("alice"), |rows| changes(rows, 0, 9)).unwrap();
    assert_eq!(all.len(), 1);
}

#[test]
fn twenty_web_users_write_through_one_gateway() {
    let mut mesh = Mesh::new(&[9]);
    mesh.send("a", &[5]).unwrap();
    let gateway = gateways::gateway(9);
    for number in 0..20 {
        assert_eq!(mesh.jobs(9).len(), 1, "{number}");
        mesh.0.change(&gateway, |rows| gateways::rules::announced(rows, 100 + number)).unwrap();
    }
    assert_eq!(mesh.jobs(9), []);
    // Until one of them has been silent for an hour.
    mesh.0.pass(3599 * SECOND);
    assert_eq!(mesh.jobs(9), []);
    mesh.0.pass(SECOND);
    assert_eq!(mesh.jobs(9).len(), 1);
}

#[test]
fn another_gateway_takes_what_one_does_not_bring() {
    // Its only gateway is gone, and another one hears the radio.
    let mut mesh = Mesh::new(&[9]);
    mesh.send("a", &[5]).unwrap();
    mesh.0.pass(600 * SECOND);
    mesh.is_heard(8);
    assert_eq!((mesh.transmit(8), mesh.transmit(9)), (Some(5), None));
    // Repeated through each of them: one may hear the radio, and not be heard.
    mesh.0.pass(60 * SECOND);
    assert_eq!((mesh.transmit(8), mesh.transmit(9)), (None, Some(5)));
}

#[test]
fn one_packet_id_may_go_to_two_radios() {
    let mut mesh = Mesh::new(&[9]);
    let gateway = gateways::gateway(9);
    mesh.send("a", &[5]).unwrap();
    let (_, job) = mesh.jobs(9).remove(0);
    let way = nodes::rows::Way(WEB, 5, 77);
    let told = gateways::Told::Transmit(Job { way, to: 77, ..job });
    mesh.0
        .change(&gateway, |rows| -> Result<(), Stop> {
            rows.post(&gateways::gateway(9), &told);
            Ok(())
        })
        .unwrap();
    assert_eq!(mesh.jobs(9).len(), 2);
}

#[test]
fn an_invented_message_hides_no_other_one() {
    let mut mesh = Mesh::new(&[9]);
    let mut receive = |payload: u8, packet| {
        let inbound = Inbound {
            from: RADIO,
            key: None,
            content: Content::sealed(packet, vec![payload; 20]),
            heard: Heard { gateway: 9, hops: 2, rssi: -100, snr: 1.0 },
        };
        let receive = |rows: &mut Rows<'_>| receive(rows, &Plans::default(), WEB, &inbound);
        mesh.0.change(&account("alice"), receive).unwrap().packet.is_some()
    };
    assert!(receive(1, 77) && receive(2, 77) && receive(2, 77));
    // And who invents many is heard no more.
    let taken = (100..200).filter(|packet| receive(1, *packet)).count();
    assert_eq!(taken, 29);
    let all = mesh.0.change(&account("alice"), |rows| changes(rows, 0, 99)).unwrap();
    assert_eq!(all.len(), 31);
}

/// A text in clear, as the gateway's radio sends it in its own name.
fn text(id: &str, text: &str) -> Vec<Content> {
    vec![Content::text(id, text.into())]
}

#[test]
fn a_text_in_clear_goes_through_gateways_that_send_such() {
    let mut mesh = Mesh::new(&[9]);
    assert_eq!(mesh.say("m", text("m", "hi")), Ok(State::Failed));
    assert_eq!(mesh.message("m").reason, Some(Reason::MustBeSealed));
    mesh.hears(8, true);
    mesh.hears(9, false);
    assert_eq!(mesh.say("n", text("n", "hi")), Ok(State::Queued));
    // The same again is the same.
    assert_eq!(mesh.say("n", text("n", "hi")), Ok(State::Queued));
    assert_eq!(mesh.say("n", text("n", "ho")), Err(Refusal::IdUsed));
    assert_eq!((mesh.jobs(9).len(), mesh.jobs(8).len()), (0, 1));
    let packet = mesh.transmit(8).unwrap();
    // A web user's packet of that id is another one.
    mesh.answer(packet, 0);
    assert_eq!(mesh.state("n"), State::Transmitted);
    mesh.arrives(8, packet);
    assert_eq!(mesh.state("n"), State::Delivered);
}

#[test]
fn a_text_in_clear_is_on_the_air_once() {
    let mut mesh = Mesh::new(&[]);
    mesh.hears(8, true);
    mesh.say("m", text("m", "hi")).unwrap();
    assert!(mesh.transmit(8).is_some());
    mesh.0.pass(Duration::from_secs(10 * 60));
    assert_eq!(mesh.transmit(8), None, "its radio has repeated it itself");
    assert_eq!(mesh.message("m").reason, Some(Reason::NoAcknowledgement));
}

#[test]
fn a_text_in_clear_has_room_for_its_writer() {
    let mut mesh = Mesh::new(&[]);
    mesh.hears(8, true);
    let room = 200 - "Alice [web]: ".len();
    assert_eq!(mesh.say("m", text("m", &"x".repeat(room + 1))), Err(Refusal::TooLong(room)));
    assert_eq!(mesh.say("m", text("m", &"x".repeat(room))), Ok(State::Queued));
}

#[test]
fn a_radio_answers_whose_text_reached_it() {
    let mut mesh = Mesh::new(&[]);
    mesh.hears(8, true);
    let partner = |mesh: &mut Mesh, gateway| {
        let read = |rows: &mut Rows<'_>| nodes::partner(rows, gateway);
        let known = mesh.0.change(&nodes::node(RADIO), read).unwrap();
        known.map(|(partner, is_open)| (partner.account, is_open))
    };
    mesh.say("m", text("m", "hi")).unwrap();
    let packet = mesh.transmit(8).unwrap();
    assert_eq!(partner(&mut mesh, 8), None, "it may never get there");
    mesh.arrives(8, packet);
    assert_eq!(partner(&mut mesh, 8), Some(("alice".into(), true)));
    assert_eq!(partner(&mut mesh, 9), None, "what others say they heard is no answer");
    // Who is not wanted any more reads nothing, either.
    let stop = |rows: &mut Rows<'_>| nodes::obey(rows, 1, Some(Block::Set(WEB)), true);
    mesh.0.change(&nodes::node(RADIO), stop).unwrap();
    assert_eq!(partner(&mut mesh, 8), Some(("alice".into(), false)));
}
