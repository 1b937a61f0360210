"""Commands and the gRPC proxy while a member fails."""
