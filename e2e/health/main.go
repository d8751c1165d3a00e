// Command health judges a Kubernetes object as Flux and Argo CD do.
//
// In: the path of the GitOps guide as the argument, and the object as JSON on standard input.
// Out: the verdicts of kstatus and of the guide's health check, such as "Current Healthy".
package main

import (
	"fmt"
	"io"
	"log"
	"os"
	"path"
	"regexp"

	lua "github.com/yuin/gopher-lua"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"sigs.k8s.io/cli-utils/pkg/kstatus/status"
	"sigs.k8s.io/yaml"
)

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: health GUIDE < OBJECT")
	}
	guide, err := os.ReadFile(os.Args[1])
	check(err)
	input, err := io.ReadAll(os.Stdin)
	check(err)
	var object unstructured.Unstructured
	check(object.UnmarshalJSON(input))

	flux, err := status.Compute(&object)
	check(err)
	script := findScript(guide, object.GroupVersionKind().Group+"/"+object.GetKind())
	fmt.Println(flux.Status, runScript(script, object.Object))
}

// findScript returns the health check that the guide's argocd-cm configures for a GROUP/KIND.
func findScript(guide []byte, kind string) string {
	for _, block := range regexp.MustCompile("(?s)```yaml\n(.*?)```").FindAllSubmatch(guide, -1) {
		var config struct{ Data map[string]string }
		check(yaml.Unmarshal(block[1], &config))
		var customizations map[string]map[string]string
		check(yaml.Unmarshal([]byte(config.Data["resource.customizations"]), &customizations))
		for pattern, scripts := range customizations {
			if matches, _ := path.Match(pattern, kind); matches {
				return scripts["health.lua"]
			}
		}
	}
	log.Fatalf("the guide has no health check for %s", kind)
	return ""
}

// runScript opens only Lua's base library, because Argo CD withholds most others by default.
func runScript(script string, object map[string]any) string {
	state := lua.NewState(lua.Options{SkipOpenLibs: true})
	defer state.Close()
	state.Push(state.NewFunction(lua.OpenBase))
	state.Call(0, 0)
	state.SetGlobal("obj", toLua(state, object))
	check(state.DoString(script))
	return state.GetField(state.Get(-1), "status").String()
}

func toLua(state *lua.LState, value any) lua.LValue {
	table := state.NewTable()
	switch value := value.(type) {
	case map[string]any:
		for name, field := range value {
			table.RawSetString(name, toLua(state, field))
		}
	case []any:
		for index, element := range value {
			table.RawSetInt(index+1, toLua(state, element))
		}
	case string:
		return lua.LString(value)
	case int64:
		return lua.LNumber(value)
	case float64:
		return lua.LNumber(value)
	case bool:
		return lua.LBool(value)
	default:
		return lua.LNil
	}
	return table
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
