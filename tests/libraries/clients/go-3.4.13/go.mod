module client

go 1.16

require go.etcd.io/etcd v0.5.0-alpha.5.0.20200910180754-dd1b699fc489

replace google.golang.org/grpc => google.golang.org/grpc v1.26.0
