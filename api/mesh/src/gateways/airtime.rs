//! How long packets take in the air, and how much of an hour a gateway has for them: what goes beyond its region's duty
//! cycle its radio drops without a word.

use std::time::Duration;

use super::rows::Aired;
use heliograph_contracts::entities::time_until;

const HOUR_MS: u64 = 60 * 60 * 1000;
/// In such parts it is remembered when something was transmitted.
const PART_MS: u64 = 5 * 60 * 1000;
/// What stands in clear before each packet.
const HEADER_BYTES: usize = 16;
/// Symbols before it, in quarters.
const PREAMBLE_QUARTERS: usize = 4 * 16 + 17;
/// Symbols that take longer than this, in microseconds, are told in another way.
const SLOW_SYMBOL_US: usize = 16_000;

/// How radios speak: LoRa's spreading factor, the bandwidth in kHz, and in how many bits four are told.
#[derive(Clone, Copy)]
struct Modem(usize, usize, usize);

/// A gateway's air, as far as its topics tell of it.
#[derive(Clone, Copy)]
pub(super) struct Air {
    modem: Modem,
    /// What of an hour web users' messages may take.
    pub(super) budget: Duration,
}

impl Air {
    /// Where the region stands in what is before the topics, and the preset is the channel's name, as in radios that
    /// nobody has set otherwise. Else the air is Europe's, and the preset the one that radios come with.
    pub(super) fn new(root: Option<&str>, channel: &str) -> Self {
        let regions = root.unwrap_or_default().split('/');
        let thousandths = regions.filter_map(thousandths).next().unwrap_or(50);
        Self { modem: modem(channel), budget: Duration::from_millis(HOUR_MS / 1000 * thousandths) }
    }

    /// How long a packet takes that carries so many bytes: the formula of LoRa's makers (Semtech AN1200.13).
    pub(super) fn time(self, bytes: usize) -> Duration {
        let Modem(spreading, bandwidth, coding) = self.modem;
        let symbol_us = (1000 << spreading) / bandwidth;
        let bits = 8 * (HEADER_BYTES + bytes) + 44 - 4 * spreading;
        let in_a_block = 4 * (spreading - if symbol_us > SLOW_SYMBOL_US { 2 } else { 0 });
        let symbols = 8 + bits.div_ceil(in_a_block) * coding;
        Duration::from_micros(((PREAMBLE_QUARTERS + 4 * symbols) * symbol_us / 4) as u64)
    }
}

/// Half of what a radio may transmit there within an hour: it also has the mesh's packets to pass on. Where the law knows
/// no bound it is a quarter, as others want to be heard, too.
fn thousandths(region: &str) -> Option<u64> {
    Some(match region {
        "EU_433" | "EU_868" | "EU_N_868" | "UA_433" | "TH" => 50,
        "EU_866" => 12,
        "UA_868" => 5,
        "US" | "CN" | "JP" | "ANZ" | "ANZ_433" | "RU" | "KR" | "TW" | "IN" | "NZ_865"
        | "MY_433" | "MY_919" | "SG_923" | "PH_433" | "PH_868" | "PH_915" | "KZ_433" | "KZ_863"
        | "NP_865" | "BR_902" | "LORA_24" => 250,
        _ => return None,
    })
}

fn modem(preset: &str) -> Modem {
    match preset {
        "ShortTurbo" => Modem(7, 500, 5),
        "ShortFast" => Modem(7, 250, 5),
        "ShortSlow" => Modem(8, 250, 5),
        "MediumFast" => Modem(9, 250, 5),
        "MediumSlow" => Modem(10, 250, 5),
        "LongTurbo" => Modem(11, 500, 8),
        "LongMod" => Modem(11, 125, 8),
        "LongSlow" => Modem(12, 125, 8),
        _ => Modem(11, 250, 5),
    }
}

impl Aired {
    /// Adds a packet that took so long.
    pub(super) fn add(&mut self, now_ms: u64, time: Duration) {
        let (part, ms) = (now_ms / PART_MS, u32::try_from(time.as_millis()).unwrap_or(u32::MAX));
        self.0.retain(|(known, _)| counts(over_ms(*known), now_ms));
        match self.0.last_mut().filter(|(known, _)| *known >= part) {
            Some((_, sum)) => *sum = sum.saturating_add(ms),
            None => self.0.push((part, ms)),
        }
    }

    /// What it transmitted within the last hour.
    pub(super) fn in_the_last_hour(&self, now_ms: u64) -> Duration {
        Duration::from_millis(self.fresh(now_ms).map(|(_, ms)| ms).sum())
    }

    /// What counts still: until when, and how many milliseconds.
    fn fresh(&self, now_ms: u64) -> impl DoubleEndedIterator<Item = (u64, u64)> {
        let parts = self.0.iter().map(|(part, ms)| (over_ms(*part), u64::from(*ms)));
        parts.filter(move |(over_ms, _)| counts(*over_ms, now_ms))
    }

    /// When there is room again for who has so much of an hour, in milliseconds since the Unix epoch; `None` where there
    /// is.
    pub(super) fn free_at_ms(&self, now_ms: u64, budget: Duration) -> Option<u64> {
        let mut left = budget.as_millis() as u64;
        self.fresh(now_ms).rev().find_map(|(over_ms, ms)| {
            left = left.saturating_sub(ms);
            (left == 0).then_some(over_ms)
        })
    }
}

/// When nothing of this part is within the last hour.
fn over_ms(part: u64) -> u64 {
    (part + 1) * PART_MS + HOUR_MS
}

/// Returns whether airtime still counts. Airtime recorded under a clock that was ahead does not.
fn counts(over_ms: u64, now_ms: u64) -> bool {
    time_until(over_ms, now_ms, Duration::from_millis(PART_MS + HOUR_MS)) > 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_take_as_long_as_on_real_radios() {
        for (channel, frame, ms) in [
            ("LongFast", 29, 477),
            ("Hikers", 100, 1_009),
            ("LongFast", 200, 1_746),
            ("LongFast", 255, 2_156),
            ("LongSlow", 29, 2_498),
            ("ShortTurbo", 100, 45),
        ] {
            let time = Air::new(None, channel).time(frame - HEADER_BYTES);
            assert_eq!(time.as_millis(), ms, "{channel} {frame}");
        }
    }

    #[test]
    fn an_hour_later_it_counts_no_more() {
        let (mut aired, second) = (Aired::default(), Duration::from_secs(1));
        aired.add(0, second);
        aired.add(HOUR_MS, second);
        assert_eq!(aired.in_the_last_hour(HOUR_MS), 2 * second);
        assert_eq!(aired.in_the_last_hour(HOUR_MS + PART_MS), second);
    }

    #[test]
    fn each_region_has_its_hour() {
        for (root, seconds) in [
            (Some("msh/EU_868"), 180),
            (Some("msh/UA_868"), 18),
            (Some("msh/US/CA"), 900),
            (Some("hikers"), 180),
            (None, 180),
        ] {
            assert_eq!(Air::new(root, "LongFast").budget.as_secs(), seconds, "{root:?}");
        }
    }

    #[test]
    fn airtime_from_a_clock_that_was_ahead_does_not_silence_the_gateway() {
        let (mut aired, second) = (Aired::default(), Duration::from_secs(1));
        aired.add(100 * HOUR_MS, 600 * second);
        assert_eq!(aired.free_at_ms(HOUR_MS, second), None);
        aired.add(HOUR_MS, second);
        assert_eq!(aired.in_the_last_hour(HOUR_MS), second);
    }
}
