//! Requeue, state filters and run times.
