// Who is signed in.
