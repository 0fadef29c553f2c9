//! Deliberate bugs that the oracle must detect. The product has no switches for them: each is planted in the simulated I/O layer,
//! or rewrites the data that passes between that layer and the core.

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Plant {
    WorkerIgnoresStamps,
    StampForgottenAtAgentRestart,
    ContactCountedFromReceipt,
    ContactRenewedWithoutAnswer,
    ContactForgottenByShims,
    ShimsNeedTheAgent,
    WorkerClockStandsStill,
    LateStartCountsFromItsStart,
    ResultForgottenOnceReported,
    ResultLostWithTheAgent,
    ResultAckedBeforeCommit,
    FinishedAttemptsAreRestarted,
    RunningAttemptsAreNotAdopted,
    NoOrdersTakenForEmptyOnes,
    EndReportedBeforeExit,
    EpochKeptOverReboot,
    OwedEndsComeAfterTheRegistration,
    OwedEndsAreDropped,
    PrefetchedStartAtOnce,
    StopsAreNotPassedOn,
    NewLeaderSkipsTheBarrier,
    NewLeaderTrustsNoWorker,
    DeposedLeaderActsOn,
    GivenUpWithoutTheLease,
    /// A later leader with a shorter lease does not know the lease under which a worker got its assignments.
    LeasesAreNotRecorded,
    GivenUpWhenUnreachable,
    OrdersForTheSilent,
    LeasesNotRenewedByReports,
    LeaseByTheWallClock,
    PlacesOnUnreachableWorkers,
    ReportsUnderThePresentEpoch,
    EndsOfOtherAttemptsTaken,
    IdempotencyKeyDropped,
    AcknowledgedBeforeCommit,
    CancelForgottenByTheLog,
    FollowerSkipsABatch,
    FollowerUsesItsOwnClock,
    SnapshotLosesTheKeys,
    SnapshotLosesATask,
    SnapshotLosesTheCounters,
    RedeliveredBatchAppliedTwice,
    // Faults of fast failover, which `failover_tests` plants.
    FencedVoterRenews,
    FencesForgottenAtRestart,
    RestartTakenAsNoRenewal,
    LastRenewalIgnored,
    SilentVoterTakenAsFenced,
    RemovedVoterTakenAsFenced,
    RenewalCountedFromReceipt,
    RenewalExtendsLostAfter,
    ThawedBeforeTheKill,
    OldWorkerClaimsToFreeze,
    /// The leader stops fencing a dropped renewer before the worker has confirmed the new list.
    DropTakenAsConfirmed,
    /// A worker confirms the new list of renewers, but still asks those that were dropped.
    DroppedVoterStillAsked,
    /// A recorded countdown is still there after the worker has connected again.
    SilenceSurvivesTheConnection,
    /// A recorded countdown omits the renewals since the last report.
    RenewalsNotRecorded,
    UnfencedVoterRecorded,
    // Faults in the handling of data, which `data_tests` plants.
    DatasetsAreNotEvicted,
    StoppedJobsAreNotKept,
    HandoversAreNotCounted,
    /// The leader takes a setup for the command, whose time limit then seems to run.
    SetupsAreNotReported,
    FullDisksCountAsFailures,
    // Faults around wrong clocks and late copies, which `time_tests` plants.
    TimeStaysAhead,
    /// The leader keeps its leases when its time goes back.
    LeasesKeepTheWrongTime,
    /// The voters forget their fences and renewals when the time goes back.
    FencesGoWithTheWrongTime,
    /// Submissions have keys of the kind that lasts a day by the date.
    KeysExpireInAJump,
    CopiesGetNewKeys,
    /// Each write claims to be from a new client.
    WritesAreNotOrdered,
}

impl Plant {
    pub const ALL: &[Plant] = &[
        Plant::WorkerIgnoresStamps,
        Plant::ContactCountedFromReceipt,
        Plant::ContactRenewedWithoutAnswer,
        Plant::ContactForgottenByShims,
        Plant::ShimsNeedTheAgent,
        Plant::WorkerClockStandsStill,
        Plant::LateStartCountsFromItsStart,
        Plant::ResultForgottenOnceReported,
        Plant::ResultLostWithTheAgent,
        Plant::ResultAckedBeforeCommit,
        Plant::FinishedAttemptsAreRestarted,
        Plant::RunningAttemptsAreNotAdopted,
        Plant::NoOrdersTakenForEmptyOnes,
        Plant::EndReportedBeforeExit,
        Plant::EpochKeptOverReboot,
        Plant::OwedEndsComeAfterTheRegistration,
        Plant::OwedEndsAreDropped,
        Plant::PrefetchedStartAtOnce,
        Plant::StopsAreNotPassedOn,
        Plant::NewLeaderTrustsNoWorker,
        Plant::DeposedLeaderActsOn,
        Plant::GivenUpWithoutTheLease,
        Plant::LeasesAreNotRecorded,
        Plant::GivenUpWhenUnreachable,
        Plant::LeasesNotRenewedByReports,
        Plant::LeaseByTheWallClock,
        Plant::PlacesOnUnreachableWorkers,
        Plant::ReportsUnderThePresentEpoch,
        Plant::EndsOfOtherAttemptsTaken,
        Plant::IdempotencyKeyDropped,
        Plant::AcknowledgedBeforeCommit,
        Plant::CancelForgottenByTheLog,
        Plant::FollowerSkipsABatch,
        Plant::FollowerUsesItsOwnClock,
        Plant::SnapshotLosesTheKeys,
        Plant::SnapshotLosesATask,
        Plant::SnapshotLosesTheCounters,
        Plant::RedeliveredBatchAppliedTwice,
    ];

    /// Faults that cause harm only when several rare events coincide. They are tested only when `DRIGS_SEEDS` is set.
    pub const RARE: &[Plant] = &[
        Plant::StampForgottenAtAgentRestart,
        Plant::NewLeaderSkipsTheBarrier,
        Plant::OrdersForTheSilent,
    ];
}
