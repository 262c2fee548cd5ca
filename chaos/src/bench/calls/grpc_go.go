// Connects, makes one call and closes, again and again, and prints the number of calls.
// The arguments behind the flags are names and values of headers, in turns.
package main

import (
	"context"
	"flag"
	"fmt"
	"log"
	"time"

	"github.com/golang/protobuf/ptypes/wrappers"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

func call(ctx context.Context, address string) error {
	connection, err := grpc.Dial(address, grpc.WithInsecure(), grpc.WithNoProxy())
	if err != nil {
		return err
	}
	defer connection.Close()
	message, answer := &wrappers.StringValue{Value: "sixteen in all"}, &wrappers.StringValue{}
	if err := connection.Invoke(ctx, "/bench.Echo/Call", message, answer); err != nil {
		return err
	}
	if answer.Value != message.Value {
		return fmt.Errorf("the answer is %q", answer.Value)
	}
	return nil
}

func main() {
	address := flag.String("address", "", "host and port to call")
	clients := flag.Int("clients", 1, "number of clients at once")
	span := flag.Duration("span", time.Second, "how long they call")
	flag.Parse()

	ctx, cancel := context.WithTimeout(context.Background(), *span+time.Minute)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, flag.Args()...)
	until := time.Now().Add(*span)
	counts := make(chan int)
	for i := 0; i < *clients; i++ {
		go func() {
			calls := 0
			for ; time.Now().Before(until); calls++ {
				if err := call(ctx, *address); err != nil {
					log.Fatal(err)
				}
			}
			counts <- calls
		}()
	}
	calls := 0
	for i := 0; i < *clients; i++ {
		calls += <-counts
	}
	fmt.Println(calls)
}
