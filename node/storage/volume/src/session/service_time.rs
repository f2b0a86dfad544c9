//! The time that a replica took for a request, in the one byte that a reply has to spare. Pure.

use std::time::Duration;

/// Steps from one power of two to the next.
const STEPS: u64 = 8;

/// Microseconds as a small floating-point number, rounded up by less than an eighth. The default, 0, means that the
/// time was not reported.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ServiceTime(pub(crate) u8);

impl ServiceTime {
    /// Rounding up keeps a slow disk from looking like a slow link.
    pub(crate) fn at_least(time: Duration) -> Self {
        let micros = u64::try_from(time.as_micros()).unwrap_or(u64::MAX).max(1);
        let exponent = micros.ilog2().saturating_sub(STEPS.ilog2());
        let code = u64::from(exponent) * STEPS + micros.div_ceil(1 << exponent);
        Self(u8::try_from(code).unwrap_or(u8::MAX))
    }

    pub(crate) fn duration(self) -> Option<Duration> {
        let code = u64::from(self.0);
        let exponent = (code / STEPS).saturating_sub(1);
        let micros = (code - exponent * STEPS) << exponent;
        (micros > 0).then(|| Duration::from_micros(micros))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn codes_are_stable() {
        let code = |micros| ServiceTime::at_least(Duration::from_micros(micros)).0;
        assert_eq!([0, 15, 16, 17, 1_000, 1_000_000, u64::MAX].map(code), [1, 15, 16, 17, 64, 144, 255]);
        assert_eq!(ServiceTime::default().duration(), None);
    }

    proptest! {
        #[test]
        fn times_are_rounded_up_by_less_than_an_eighth(digits in 1..3_600u64, power in 0..7u32) {
            let time = Duration::from_micros(digits * 10u64.pow(power));
            let rounded = ServiceTime::at_least(time).duration().unwrap();
            prop_assert!(time <= rounded && rounded < time * 9 / 8, "{time:?} became {rounded:?}");
        }
    }
}
