//! Job files and traces in the forms that users write.
