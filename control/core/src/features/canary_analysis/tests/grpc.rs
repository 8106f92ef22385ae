//! Releases whose only caller is one gRPC channel through the request proxy.

use super::*;

/// Sends `calls` per round for up to two minutes. The canary ends the fraction `rate` of its calls with `error`.
fn release(seed: u64, calls: u64, rate: f64, error: GrpcStatus) -> Analysis {
    let mut release = Release::new(seed);
    // The channel also has an idle stream that has sent no headers.
    release.totals.entry(("app", OLD)).or_default().waiting = 1;
    release.run(120, |release| {
        for _ in 0..calls {
            let is_new = release.chance(0.1) && !release.analysis.is_withdrawn();
            let status = if is_new && release.chance(rate) {
                error
            } else {
                GrpcStatus(0)
            };
            let mut call = Counts {
                grpc: [(status, 1)].into(),
                ..Counts::default()
            };
            call.record_response(status.http(), Duration::from_millis(5));
            call.mark_proxied();
            release
                .totals
                .entry(("app", if is_new { NEW } else { OLD }))
                .or_default()
                .add(&call);
        }
    });
    release.analysis
}

#[test]
fn single_grpc_channel_is_judged_by_status() {
    for seed in 0..30 {
        for (rate, error, verdict, text) in [
            (0.0, GrpcStatus::INTERNAL, Verdict::Passed, "new version, and"),
            (
                0.2,
                GrpcStatus::INTERNAL,
                Verdict::Failed,
                "new version (gRPC status INTERNAL)",
            ),
            (
                0.2,
                GrpcStatus::DEADLINE_EXCEEDED,
                Verdict::Failed,
                "(gRPC status DEADLINE_EXCEEDED)",
            ),
            (
                0.5,
                GrpcStatus(5),
                Verdict::Inconclusive,
                "4xx response (gRPC status NOT_FOUND)",
            ),
        ] {
            let analysis = release(seed, 50, rate, error);
            assert!(
                analysis.verdict == verdict && analysis.to_string().contains(text),
                "{seed}: {analysis}"
            );
        }
    }
}

#[test]
fn quiet_grpc_channel_is_not_advised_to_reconnect() {
    let analysis = release(0, 1, 0.0, GrpcStatus::INTERNAL);
    assert_eq!(
        (analysis.verdict, analysis.finding),
        (Verdict::TooLittleTraffic, None)
    );
}
